"""Requests work with the settings of each service's own tools. Services that can't run here are mocks on loopback."""

import base64
import contextlib
import http.server
import json
import os
import shutil
import ssl
import subprocess
import threading
import urllib.parse

import pytest

from seamark._objects import outages
from seamark._objects.bucket import Bucket
from seamark._objects.locations import check_access
from seamark._objects.store import StoreError
from support.buckets import KEY, SECRET, configured
from support.requirements import require

KEYS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
ACCESS = KEYS | {"AWS_REGION": "us-east-1"}
SUCCESSES = {
    "list": (200, "<List><Blobs/></List>", {}),
    "?delete": (200, "<DeleteResult><Deleted><Key>any</Key></Deleted></DeleteResult>", {}),
    "comp=batch": (
        202,
        "--b\r\nContent-ID: 0\r\n\r\nHTTP/1.1 202 Accepted\r\n\r\n\r\n--b--\r\n",
        {"Content-Type": "multipart/mixed; boundary=b"},
    ),
}
"""The answers that are not empty, by a part of the request's query."""


class Service(http.server.ThreadingHTTPServer):
    """``rule`` gets each request, and returns None for a success, or a status, a body and headers."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Request)
        self.rule, self.requests, self.ended = lambda request: None, [], threading.Event()
        self.url = f"http://127.0.0.1:{self.server_port}"

    def handle_error(self, *_):
        """A client closes the connection of a try that it has given up."""


class Request(http.server.BaseHTTPRequestHandler):
    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        success = next((each for query, each in SUCCESSES.items() if query in self.path), (200, "", {}))
        status, body, headers = self.server.rule(self) or success
        self.send_response_only(status)
        usual = {"ETag": '"1"', "Last-Modified": self.date_time_string(), "Content-Length": len(body)}
        for header in (usual | headers).items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body.encode())

    do_GET = do_PUT = do_POST = do_DELETE = answer  # noqa: N815


@pytest.fixture
def service():
    with Service() as made:
        threading.Thread(target=made.serve_forever, daemon=True).start()
        yield made
        made.ended.set()
        made.shutdown()


@pytest.fixture
def notes():
    outages.LISTENERS.append((told := []).append)
    yield told
    outages.LISTENERS.pop()


def error(status, code, more="", **headers):
    return status, f"<Error><Code>{code}</Code>{more}</Error>", headers


def at_first(answer):
    answers = iter([answer])
    return lambda request: next(answers, None)


def test_an_upload_that_stalls_is_tried_again(service):
    service.rule = lambda request: service.ended.wait() and None if request is service.requests[0] else None
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url):
        Bucket("s3://models/run").put("chunk", bytes(2 << 20))
    assert len(service.requests) == 2


@pytest.mark.parametrize(("code", "only_new"), [("Other", False), ("ConditionalRequestConflict", True)])
def test_a_passing_conflict_is_tried_again(service, code, only_new):
    service.rule = at_first(error(409, code))
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url):
        Bucket("s3://models/run").put("owner", only_new=only_new)
    assert len(service.requests) == 2


@pytest.mark.parametrize("answer", [error(412, "PreconditionFailed"), error(409, "BlobAlreadyExists")])
def test_an_existing_object_is_no_passing_conflict(service, answer):
    service.rule = at_first(answer)
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url), pytest.raises(FileExistsError):
        Bucket("s3://models/run").put("owner", only_new=True)


@pytest.mark.parametrize(
    "refusal",
    [
        error(301, "PermanentRedirect", **{"x-amz-bucket-region": "ap-south-1"}),
        error(400, "AuthorizationHeaderMalformed", "<Region>ap-south-1</Region>"),
    ],
)
@pytest.mark.parametrize("has_profile", [False, True])
def test_the_region_of_the_bucket_is_found_once(service, tmp_path, refusal, has_profile):
    found = 200, "", {"x-amz-bucket-region": "ap-south-1"}
    service.rule = lambda request: found if "/ap-south-1/" in request.headers["Authorization"] else refusal
    (config := tmp_path / "config").write_text("[default]\nregion=us-west-2\n")
    profile = {"AWS_CONFIG_FILE": str(config)} if has_profile else {"AWS_REGION": "eu-north-1"}
    with configured(**KEYS, **profile, AWS_ENDPOINT_URL=service.url):
        Bucket("s3://models/run").put("first")
        service.requests.clear()
        Bucket("s3://models/other").put("second")
    assert len(service.requests) == 1


def test_a_service_that_refuses_its_own_region_is_not_asked_for_ever(service):
    service.rule = lambda request: error(400, "AuthorizationHeaderMalformed", "<Region>ap-south-1</Region>")
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url), pytest.raises(StoreError, match="Set AWS_REGION"):
        Bucket("s3://models/run").put("first")


@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"])
def test_the_addressing_style_of_a_profile_also_counts_for_keys_in_variables(service, tmp_path, variable):
    (config := tmp_path / "config").write_text("[default]\ns3 =\n  addressing_style = virtual\n")
    # As a proxy, the mock gets the request although its name does not resolve.
    variables = {variable: "http://store.invalid"} | dict.fromkeys(["http_proxy", "HTTP_PROXY"], service.url)
    with configured(**ACCESS, **variables, AWS_CONFIG_FILE=str(config)):
        Bucket("s3://models/run", 0).put("record")
    assert [request.path for request in service.requests] == ["http://models.store.invalid/run/record"]


@pytest.mark.parametrize("setting", ["AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "profile"])
def test_a_private_ca_is_trusted(tmp_path, setting):
    require(shutil.which("openssl"), "openssl is missing")
    signed = "-CA ca -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for name, options in {"ca": "", "server": signed}.items():
        command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name} {options}"
        subprocess.run(command.split(), cwd=tmp_path, capture_output=True, check=True)
    (config := tmp_path / "config").write_text(f"[default]\nca_bundle = {tmp_path}/ca\n")
    variables = {"AWS_CONFIG_FILE": str(config)} if setting == "profile" else {setting: f"{tmp_path}/ca"}
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(tmp_path / "server", tmp_path / "server.key")
    with Service() as server, contextlib.ExitStack() as ending:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        ending.callback(server.shutdown)
        with configured(**ACCESS, **variables, AWS_ENDPOINT_URL=server.url.replace("http", "https")):
            Bucket("s3://models", 0).put("record")


def federated(service, home):
    """Returns the variables of a workload that exchanges its own token for one of Google."""
    pytest.importorskip("google.auth")
    (home / "token").write_text("of-the-workload")
    source = {"credential_source": {"file": str(home / "token")}, "subject_token_type": "jwt", "audience": "dummy"}
    (home / "google").write_text(json.dumps({"type": "external_account", "token_url": f"{service.url}/sts", **source}))
    rule, token = service.rule, (200, json.dumps({"access_token": "of-google", "expires_in": 3_600}), {})
    service.rule = lambda request: token if request.path == "/sts" else rule(request)
    return {"GOOGLE_APPLICATION_CREDENTIALS": str(home / "google"), "GOOGLE_BASE_URL": service.url}


def test_google_accepts_a_federated_identity(service, tmp_path):
    with configured(**federated(service, tmp_path)):
        Bucket("gs://models/run", 0).put("record")
    assert service.requests[-1].headers["Authorization"] == "Bearer of-google"


def test_google_deletes_several_objects_at_once_and_goes_on_after_a_missing_one(service):
    together = threading.Barrier(5, timeout=30)

    def rule(request):
        if request in service.requests[:5]:
            together.wait()
        return error(404, "NoSuchKey") if request.path.endswith("7") else None

    service.rule = rule
    with configured(GOOGLE_BASE_URL=service.url, GOOGLE_BEARER_TOKEN="dummy"):
        Bucket("gs://models", 0).delete([str(number) for number in range(60)])
    assert {request.path for request in service.requests} == {f"/models/{number}" for number in range(60)}


def with_conditions(rule):
    def is_conditional(request):
        return "If-None-Match" in request.headers or "x-goog-if-generation-match" in request.headers

    return lambda request: error(412, "PreconditionFailed") if is_conditional(request) else rule(request)


def test_a_service_that_ignores_conditional_writes_is_named(service, notes):
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url):
        check_access(Bucket("s3://models/run"))
    (note,) = notes
    assert note.startswith("the service of s3://models ignores conditional writes")


def test_a_service_that_refuses_conditional_writes_is_no_outage(service):
    service.rule = lambda request: error(501, "NotImplemented") if "If-None-Match" in request.headers else None
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url), pytest.raises(StoreError, match="Use a service that"):
        check_access(Bucket("s3://models/run"))


@pytest.mark.parametrize(("old_version", "is_named"), [(403, True), (404, False), (501, False)])
def test_a_version_number_alone_does_not_prove_versioning(service, notes, old_version, is_named):
    def rule(request):
        if "versionId" in request.path:
            return error(old_version, "Other")
        return (200, "", {"x-amz-version-id": "v1"}) if request.command == "PUT" else None

    service.rule = with_conditions(rule)
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url):
        check_access(Bucket("s3://models/run"))
    assert ["has versioning" in note for note in notes] == [True] * is_named


def policy(seconds):
    return 200, json.dumps({"softDeletePolicy": {"retentionDurationSeconds": seconds}}), {}


@pytest.mark.parametrize(
    ("answer", "beginning"),
    [
        (policy("864000"), "gs://models has soft delete: for 10 days"),
        (policy("0"), ""),
        ((403, "", {}), "Seamark can't read whether gs://models has soft delete"),
    ],
)
def test_the_soft_delete_of_google_is_named(service, notes, tmp_path, answer, beginning):
    service.rule = with_conditions(lambda request: answer if request.path.startswith("/storage/v1/b/models?") else None)
    with configured(**federated(service, tmp_path)):
        check_access(Bucket("gs://models/run"))
    assert [note.startswith(beginning) for note in notes] == [True] * bool(beginning)


@pytest.mark.parametrize("is_permanent", ["true", "false"])
def test_the_soft_delete_of_azure_is_named(service, notes, is_permanent):
    def rule(request):
        if request.command == "DELETE" and "d" in urllib.parse.parse_qs(request.path.partition("?")[2])["sp"][0]:
            return 202, "", {"x-ms-delete-type-permanent": is_permanent}
        return None

    service.rule, key = with_conditions(rule), base64.b64encode(SECRET.encode()).decode()
    with configured(AZURE_STORAGE_CONNECTION_STRING=f"AccountName=dummy;AccountKey={key};BlobEndpoint={service.url}"):
        check_access(Bucket("az://models/run"))
    assert ["has soft delete" in note for note in notes] == [True] * (is_permanent == "false")


def test_only_the_real_bucket_with_versioning_gets_a_note(s3, bucket, notes):
    import boto3

    check_access(Bucket(bucket))
    assert notes == []
    assert not any(Bucket(bucket).listing())
    (client := boto3.Session().client("s3", endpoint_url=f"http://127.0.0.1:{s3.target}")).create_bucket(Bucket="kept")
    client.put_bucket_versioning(Bucket="kept", VersioningConfiguration={"Status": "Enabled"})
    check_access(Bucket("s3://kept/run"))
    (note,) = notes
    assert note.startswith("s3://kept has versioning")


def test_each_bucket_has_the_keys_of_its_first_use(service):
    with configured(**ACCESS, AWS_ENDPOINT_URL=service.url):
        Bucket("s3://first").put("a")
        os.environ["AWS_ACCESS_KEY_ID"] = "dummy-of-the-script"
        for name in ("first", "second"):
            Bucket(f"s3://{name}").put("b")
    assert [KEY in request.headers["Authorization"] for request in service.requests] == [True, True, False]
