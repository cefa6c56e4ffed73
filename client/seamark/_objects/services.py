"""Translates the settings of each service's own tools into options of obstore. Only ``transfers`` uses this module.

obstore reads the services' variables, Google's keys and logins, and the identity of the machine. AWS profiles and SSO
need boto3, and Google's federation and impersonation need google-auth.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import re
import shutil
from collections.abc import Mapping
from datetime import UTC, timedelta
from pathlib import Path
from typing import Any

from seamark._objects.credentials import SECRET

WRONG_REGION = re.compile("redirect without LOCATION|AuthorizationHeaderMalformed|IllegalLocationConstraint")
OWN_GOOGLE_ACCESS = ("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_BEARER_TOKEN", "GOOGLE_SKIP_SIGNATURE")
"""Prefixes of obstore's own variables, which take precedence over Google's default credentials."""
QUESTION_TIMEOUT = 5.0
"""Seconds for a request that does not go through obstore."""


@functools.cache
def options_for(bucket: str, region: str = "") -> dict[str, Any]:
    """Returns keyword arguments for ``obstore.store.from_url``. ``region`` replaces that of the AWS settings."""
    scheme, _, name = bucket.partition("://")
    options = _for_aws(name, region) if scheme == "s3" else for_azure(os.environ) if scheme == "az" else _for_google()
    return {name: value for name, value in options.items() if value}


def certificates_for(bucket: str) -> bytes:
    """Returns the certificates that the service's Python library would trust, or nothing if no setting names any."""
    own = os.environ.get("AWS_CA_BUNDLE") or _aws_setting("ca_bundle") if bucket.startswith("s3:") else None
    if own:
        return Path(own).expanduser().read_bytes()
    # This variable may be meant for other programs, and may name a directory.
    with contextlib.suppress(KeyError, OSError):
        return Path(os.environ["REQUESTS_CA_BUNDLE"]).read_bytes()
    return b""


# --- S3 ----------------------------------------------------------------------------------------------------------


def _for_aws(name: str, region: str) -> dict[str, Any]:
    env = os.environ
    if endpoint := env.get("AWS_ENDPOINT_URL_S3"):
        # obstore would prefer this variable to its option. For boto3, the general one means the same.
        env["AWS_ENDPOINT_URL"] = endpoint
        env.pop("AWS_ENDPOINT_URL_S3", None)
    endpoint = env.get("AWS_ENDPOINT_URL")
    options: dict[str, Any] = {"region": region}
    is_complete = "AWS_ACCESS_KEY_ID" in env and {"AWS_REGION", "AWS_DEFAULT_REGION"} & env.keys()
    if not is_complete and _has_profiles():
        session = importlib.import_module("boto3").Session(region_name=region or env.get("AWS_REGION"))
        provider = importlib.import_module("obstore.auth.boto3").Boto3CredentialProvider
        # boto3 renews temporary credentials ten minutes before they expire.
        options["credential_provider"] = provider(session, ttl=timedelta(minutes=8))
        if not (found := session.client("s3").meta.endpoint_url).endswith(".amazonaws.com"):
            endpoint = found
    is_virtual = (_aws_setting("s3") or {}).get("addressing_style") == "virtual"
    # With obstore's own variable, the endpoint has the bucket's name already.
    if is_virtual and "AWS_VIRTUAL_HOSTED_STYLE_REQUEST" not in env and (host := virtual_host(endpoint or "", name)):
        endpoint, options["virtual_hosted_style_request"] = host, True
    return options | {"endpoint": endpoint}


def virtual_host(endpoint: str, name: str) -> str:
    """Returns the endpoint with the bucket in its host name. As in boto3, there is none for some names and for IPs."""
    scheme, _, host = endpoint.rstrip("/").partition("://")
    is_label = re.fullmatch(r"[a-z\d-]+" if scheme == "https" else r"[a-z\d.-]+", name)
    return f"{scheme}://{name}.{host}" if host and is_label and not re.match(r"\[|[\d.]+(:|/|$)", host) else ""


def region_of(bucket: str, error: str) -> str:
    """Returns the bucket's region if a request has failed because it was signed for another one; otherwise empty."""
    if not bucket.startswith("s3:") or not WRONG_REGION.search(error):
        return ""
    if named := re.search(r"<Region>([\w-]+)</Region>", error):
        return named[1]
    # obstore does not pass on the header with the region. If this fails too, the user gets the first error.
    with contextlib.suppress(Exception):
        limits = {"connect_timeout": QUESTION_TIMEOUT, "read_timeout": QUESTION_TIMEOUT, "retries": {"max_attempts": 1}}
        config = importlib.import_module("botocore.config").Config(**limits)
        session = importlib.import_module("boto3").Session(region_name=os.environ.get("AWS_REGION"))
        client = session.client("s3", config=config)
        try:
            answer = client.list_objects_v2(Bucket=bucket.removeprefix("s3://"), MaxKeys=1)
        except client.exceptions.ClientError as refusal:
            answer = refusal.response
        return str(answer["ResponseMetadata"]["HTTPHeaders"]["x-amz-bucket-region"])
    return ""


def _has_profiles() -> bool:
    env = os.environ
    files = env.get("AWS_CONFIG_FILE", "~/.aws/config"), env.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
    return "AWS_PROFILE" in env or any(os.path.exists(os.path.expanduser(file)) for file in files)


def _aws_setting(name: str) -> Any:
    """Returns a setting of the profile, or None. Keys in variables also work without botocore and a valid profile."""
    if _has_profiles():
        with contextlib.suppress(Exception):
            return importlib.import_module("botocore.session").Session().get_config_variable(name)
    return None


# --- Google ------------------------------------------------------------------------------------------------------


def _for_google() -> dict[str, Any]:
    default = os.path.expanduser("~/.config/gcloud/application_default_credentials.json")
    # obstore reports a file that is missing or not valid.
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        kind = json.loads(Path(os.environ.get("GOOGLE_APPLICATION_CREDENTIALS") or default).read_bytes())["type"]
        if kind not in ("service_account", "authorized_user") and uses_google_defaults():
            return {"credential_provider": google_token}
    return {}


def uses_google_defaults() -> bool:
    """Whether obstore and google-auth find the same credentials."""
    return not any(name.startswith(OWN_GOOGLE_ACCESS) for name in os.environ)


def google_token() -> dict[str, Any]:
    """Returns a new token for Google's default credentials, in the form of an obstore credential provider."""
    try:
        auth = importlib.import_module("google.auth")
        request = importlib.import_module("google.auth.transport.requests").Request()
    except ImportError:
        raise ImportError("this kind of Google login needs: pip install 'google-auth[requests]'") from None
    request = functools.partial(request, timeout=QUESTION_TIMEOUT)
    credentials, _ = auth.default(scopes=["https://www.googleapis.com/auth/cloud-platform"], request=request)
    credentials.refresh(request)
    return {"token": credentials.token, "expires_at": credentials.expiry and credentials.expiry.replace(tzinfo=UTC)}


# --- Azure -------------------------------------------------------------------------------------------------------


def for_azure(env: Mapping[str, str]) -> dict[str, Any]:
    """Returns the options for the connection string and the other variables of Azure's command line."""
    parts = (each.partition("=") for each in env.get("AZURE_STORAGE_CONNECTION_STRING", "").split(";"))
    fields = {name.strip().lower(): value for name, _, value in parts}
    account, endpoint = fields.get("accountname") or env.get("AZURE_STORAGE_ACCOUNT"), fields.get("blobendpoint")
    if (suffix := fields.get("endpointsuffix")) and not {"AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"} & env.keys():
        endpoint = endpoint or f"https://{account}.blob.{suffix}"
    has_secret = any(name.startswith("AZURE_") and SECRET.search(name) for name in env)
    has_login = shutil.which("az") and os.path.exists(os.path.expanduser("~/.azure/azureProfile.json"))
    return {
        "account_name": account,
        "account_key": fields.get("accountkey") or env.get("AZURE_STORAGE_KEY"),
        "sas_key": fields.get("sharedaccesssignature"),
        "endpoint": endpoint,
        "use_azure_cli": has_login and not has_secret,
    }
