"""Finds the credentials for a bucket, and keeps them out of messages.

obstore reads the services' variables, Google's default credentials, and the identity of the machine. AWS profiles and
SSO need boto3.
"""

from __future__ import annotations

import importlib
import os
import re
import shutil
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

PREFIXES = ("AWS_", "GOOGLE_", "AZURE_", "AZURITE_")
SECRET = re.compile("KEY|SECRET|TOKEN|SAS|PASSWORD|CONNECTION_STRING")


def variables_in(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables that configure access to a bucket."""
    return {name: value for name, value in environ.items() if name.startswith(PREFIXES)}


def options_for(scheme: str) -> dict[str, Any]:
    """Returns keyword arguments for ``obstore.store.from_url``, with the settings that obstore does not discover."""
    return _for_aws() if scheme == "s3" else _for_azure() if scheme == "az" else {}


def _for_aws() -> dict[str, Any]:
    env = os.environ
    options: dict[str, Any] = {"endpoint": env.get("AWS_ENDPOINT_URL_S3") or env.get("AWS_ENDPOINT_URL")}
    files = env.get("AWS_CONFIG_FILE", "~/.aws/config"), env.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
    is_complete = "AWS_ACCESS_KEY_ID" in env and {"AWS_REGION", "AWS_DEFAULT_REGION"} & env.keys()
    if not is_complete and ("AWS_PROFILE" in env or any(os.path.exists(os.path.expanduser(file)) for file in files)):
        session = importlib.import_module("boto3").Session(region_name=env.get("AWS_REGION"))
        provider = importlib.import_module("obstore.auth.boto3").Boto3CredentialProvider
        # boto3 renews temporary credentials ten minutes before they expire.
        options["credential_provider"] = provider(session, ttl=timedelta(minutes=8))
        if not (endpoint := session.client("s3").meta.endpoint_url).endswith(".amazonaws.com"):
            options["endpoint"] = endpoint
    return {name: value for name, value in options.items() if value}


def _for_azure() -> dict[str, Any]:
    env = os.environ
    fields = dict(
        each.split("=", 1) for each in env.get("AZURE_STORAGE_CONNECTION_STRING", "").split(";") if "=" in each
    )
    has_secret = any(name.startswith("AZURE_") and SECRET.search(name) for name in env)
    has_login = shutil.which("az") and os.path.exists(os.path.expanduser("~/.azure/azureProfile.json"))
    options = {
        "account_name": fields.get("AccountName") or env.get("AZURE_STORAGE_ACCOUNT"),
        "account_key": fields.get("AccountKey") or env.get("AZURE_STORAGE_KEY"),
        "sas_key": fields.get("SharedAccessSignature"),
        "endpoint": fields.get("BlobEndpoint"),
        "use_azure_cli": has_login and not has_secret,
    }
    return {name: value for name, value in options.items() if value}


def without_secrets(text: str, environ: Mapping[str, str]) -> str:
    """Redacts a storage service's error message, including URL queries and the response body, which may echo a key."""
    code = re.search(r"<Code>(\w+)</Code>", text)
    text = re.sub(r"(?<=://)[^/\s]*@|\?\S*", "", re.split(r"[<\n\ufeff]", text)[0]).strip(" :")
    for name, value in variables_in(environ).items():
        text = text.replace(value, "***") if SECRET.search(name) and len(value) > 3 else text
    return text + (f" ({code[1]})" if code else "")
