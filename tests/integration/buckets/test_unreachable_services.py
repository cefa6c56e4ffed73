"""What a request says when its service can't be reached, and which errors end it at once."""

import contextlib
import shutil
import socket
import ssl
import subprocess
import threading

import pytest

from seamark._objects import outages
from seamark._objects.bucket import Bucket
from seamark._objects.store import StoreError
from support.buckets import KEY, SECRET, configured, free_ports
from support.requirements import require

ACCESS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_REGION": "us-east-1"}


@pytest.fixture
def notes():
    outages.LISTENERS.append((told := []).append)
    yield told
    outages.LISTENERS.pop()


def error_of(request):
    with pytest.raises(StoreError) as error:
        request()
    return str(error.value)


def test_a_refused_connection_is_announced_once_and_retried_until_the_timeout(notes):
    endpoint = f"http://127.0.0.1:{free_ports(1)[0]}"
    with configured(**ACCESS, AWS_ENDPOINT_URL=endpoint, SEAMARK_BUCKET_TIMEOUT="7"):
        error = error_of(Bucket("s3://models/a/b").listing)
    cause = f"{endpoint}: the connection is refused"
    assert notes == [
        f"the objects in s3://models can't be reached: {cause}. Seamark keeps trying for 7 s (SEAMARK_BUCKET_TIMEOUT)"
    ]
    assert f"{outages.UNREACHABLE}: {cause}" in error


def test_a_large_download_from_a_silent_server_does_not_wait_for_the_timeout_of_a_transfer():
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        configured(**ACCESS, AWS_ENDPOINT_URL=f"http://127.0.0.1:{silent.getsockname()[1]}"),
    ):
        error = error_of(Bucket("s3://models", 0).begin_get("chunk", memoryview(bytearray(100))))
    assert outages.UNREACHABLE in error
    assert "the server does not answer" in error


@pytest.mark.parametrize(("status", "is_outage"), [(500, True), (429, True), (0, True), (403, False), (400, False)])
def test_only_errors_that_may_pass_are_an_outage(s3, bucket, status, is_outage):
    s3.fault = lambda *_: status
    error = error_of(lambda: Bucket(bucket, 0.5 if is_outage else None).get("record"))
    assert (outages.UNREACHABLE in error) == is_outage
    assert is_outage or len(s3.requests) == 1
    assert KEY not in error


def test_one_refusal_of_a_busy_service_is_not_announced(s3, bucket, notes):
    answers = iter([503])
    s3.fault = lambda *_: next(answers, None)
    Bucket(bucket).put("record", b"data")
    assert notes == []


def test_missing_credentials_are_no_outage():
    closed = f"http://127.0.0.1:{free_ports(1)[0]}"
    with configured(AWS_ENDPOINT_URL=closed, AWS_METADATA_ENDPOINT=closed):
        error = error_of(Bucket("s3://models", 0).listing)
    assert "no credentials are set" in error
    assert outages.UNREACHABLE not in error


def test_an_invalid_certificate_is_no_outage(tmp_path):
    require(shutil.which("openssl"), "openssl is missing")
    options = "req -x509 -newkey rsa:2048 -nodes -subj /CN=other -keyout key.pem -out certificate.pem"
    subprocess.run(["openssl", *options.split()], cwd=tmp_path, capture_output=True, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "certificate.pem", tmp_path / "key.pem")

    def shake_hands():
        with contextlib.suppress(OSError):
            context.wrap_socket(server.accept()[0], server_side=True).close()

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=shake_hands, daemon=True).start()
        with configured(**ACCESS, AWS_ENDPOINT_URL=f"https://127.0.0.1:{server.getsockname()[1]}"):
            error = error_of(Bucket("s3://models").listing)
    assert "certificate is not valid" in error
    assert outages.UNREACHABLE not in error
