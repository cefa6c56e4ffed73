"""Object stores on loopback, with dummy keys: SeaweedFS behind a proxy that can fail, Azurite, and rclone's mount."""

import contextlib
import http.client
import http.server
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import threading
from pathlib import Path
from unittest import mock

import pytest

from seamark._objects import bucket as client
from seamark._objects.credentials import variables_in
from support.requirements import require
from support.standalone import wait_for

KEY, SECRET = "dummy-key-id", "dummy-secret-of-the-tests"


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def running(*command, **options):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def configured(**variables):
    """Only these variables lead to a bucket, and nothing asks a metadata service."""
    others = {name: value for name, value in os.environ.items() if name not in variables_in(os.environ)}
    offline = {"AWS_EC2_METADATA_DISABLED": "true", "NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
    offline |= dict.fromkeys(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"], "/nonexistent")
    with mock.patch.dict(os.environ, others | offline | variables, clear=True):
        client._leave_helpers()
        try:
            yield
        finally:
            client._leave_helpers()


@contextlib.contextmanager
def seaweedfs():
    """Yields the port of a server that has the bucket "bucket"."""
    import boto3
    import botocore.config

    require(shutil.which("weed"), "weed is missing: scripts/provision.sh seaweedfs")
    names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    port = (ports := free_ports(len(names)))[0]
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "us-east-1"}
    with tempfile.TemporaryDirectory() as home, configured(**keys, AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}"):
        options = f"-dir={home} -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none -s3 "
        options += "-master.volumeSizeLimitMB=2048 -volume.max=30 -s3.ip.bind=127.0.0.1 -s3.port.iceberg=0 "
        options += f"-filer.localSocket={home}/filer.sock -s3.localSocket={home}/s3.sock"
        s3 = boto3.Session().client("s3", config=botocore.config.Config(retries={"total_max_attempts": 1}))

        def is_ready():
            with contextlib.suppress(Exception):
                s3.create_bucket(Bucket="bucket")
            with contextlib.suppress(Exception):
                return s3.put_object(Bucket="bucket", Key="ready", Body=b".")

        try:
            with running(
                "weed",
                "server",
                *options.split(),
                *map("-{}={}".format, names, ports),
                env=os.environ | {"TMPDIR": home},
            ):
                wait_for("SeaweedFS", is_ready)
                yield port
        finally:
            for path in (path for each in ports for path in Path("/tmp").glob(f"seaweedfs-*-{each}.sock")):
                path.unlink()


def upload(directory, folder):
    """Copies the files of a directory to a folder of the bucket, without Seamark's own code."""
    import boto3

    s3 = boto3.Session().client("s3")
    for path in sorted(filter(Path.is_file, directory.rglob("*"))):
        s3.put_object(Bucket="bucket", Key=f"{folder}/{path.relative_to(directory)}", Body=path.read_bytes())


def download(folder, directory):
    """Copies the objects in a folder of the bucket to a directory."""
    import boto3

    for found in boto3.Session().resource("s3").Bucket("bucket").objects.filter(Prefix=f"{folder}/"):
        path = directory / found.key.removeprefix(f"{folder}/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(found.get()["Body"].read())


class Proxy(http.server.ThreadingHTTPServer):
    """``fault`` gets the method and the path. It returns None to pass a request on, a status, or 0 for no answer."""

    request_queue_size = 128

    def __init__(self, port, host="127.0.0.1"):
        super().__init__((host, 0), _Forwarding)
        self.target, self.fault, self.requests = port, lambda method, path: None, []
        self.clients = []

    def handle_error(self, *_):
        """Killed jobs leave their connections."""


class _Forwarding(http.server.BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(size := int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path))
        self.server.clients.append((self.client_address[0], self.command, self.path))
        if len(body) < size or (status := self.server.fault(self.command, self.path)) == 0:
            return
        if status:
            headers, data = [], f"<Error><Code>Injected</Code><AWSAccessKeyId>{KEY}</AWSAccessKeyId></Error>".encode()
        else:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.target)) as server:
                server.request(self.command, self.path, body, dict(self.headers))
                answer = server.getresponse()
                status, headers, data = answer.status, answer.getheaders(), answer.read()
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = forward  # noqa: N815


@pytest.fixture(scope="module")
def s3():
    with seaweedfs() as port, Proxy(port) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{proxy.server_port}"
        yield proxy
        proxy.shutdown()


@pytest.fixture
def bucket(s3):
    """The URL of an empty folder."""
    s3.fault, s3.requests = lambda method, path: None, []
    return f"s3://bucket/{secrets.token_hex(4)}"


@contextlib.contextmanager
def mounted(port, place, *options):
    require(
        shutil.which("rclone") and shutil.which("fusermount3") and os.access("/dev/fuse", os.W_OK), "no rclone mount"
    )
    place.mkdir()
    access = f"--s3-provider SeaweedFS --s3-endpoint http://127.0.0.1:{port} --s3-access-key-id {KEY}".split()
    access += ["--s3-secret-access-key", SECRET, "--config=", f"--cache-dir={place}-cache"]
    with running("rclone", "mount", f":s3:bucket/{secrets.token_hex(4)}", place, *access, *options):
        wait_for("the mount", place.is_mount)
        try:
            yield str(place / "run")
        finally:
            subprocess.run(["fusermount3", "-uz", place], check=True)


@contextlib.contextmanager
def azurite():
    """Yields the URL of a container."""
    import base64
    import email.utils
    import hmac

    require(shutil.which("azurite-blob"), "Azurite is missing: scripts/provision.sh azurite")
    (port,), key = free_ports(1), base64.b64encode(SECRET.encode()).decode()
    access = f"AccountName=dummy;AccountKey={key};BlobEndpoint=http://127.0.0.1:{port}/dummy"

    def create_container():
        headers = {"x-ms-date": email.utils.formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
        text = "PUT" + "\n" * 12 + "".join(f"{name}:{value}\n" for name, value in headers.items())
        signed = hmac.digest(SECRET.encode(), f"{text}/dummy/dummy/bucket\nrestype:container".encode(), "sha256")
        headers["Authorization"] = f"SharedKey dummy:{base64.b64encode(signed).decode()}"
        with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as server:
            server.request("PUT", "/dummy/bucket?restype=container", headers=headers)
            return server.getresponse().status == 201

    options = f"--blobHost 127.0.0.1 --blobPort {port} --disableTelemetry --inMemoryPersistence --skipApiVersionCheck"
    with (
        configured(AZURITE_ACCOUNTS=f"dummy:{key}", AZURE_STORAGE_CONNECTION_STRING=access),
        running("azurite-blob", *options.split()),
    ):
        wait_for("Azurite", create_container)
        yield "az://bucket"
