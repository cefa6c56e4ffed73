"""Tells an outage of a storage service from an error that will not pass, and words both for the user."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

from seamark._objects.credentials import without_secrets

UNREACHABLE = "the bucket is unreachable"
"""Part of the message of each request that has failed in an outage."""
LISTENERS: list[Callable[[str], None]] = []
"""The functions that show the user news of a bucket, such as that a request waits for it."""

TRANSIENT = re.compile(
    r"status code: (5(?!01)\d\d|408|409|429)|RequestTimeout|HTTP error|error decoding|body error"
    r"|Could not connect to the endpoint|timeout on endpoint|Max retries exceeded"
)
NOT_SENT = "HTTP error: error sending request"
NETWORK_CAUSES = {
    "ConnectionRefused": "the connection is refused",
    "dns error": "the host name can't be resolved",
    "(Network|Host)Unreachable": "there is no route to the host",
    "TimedOut": "the server does not answer",
    "ConnectionReset|IncompleteMessage|BrokenPipe": "the server closes the connection",
}
"""obstore's message is `NOT_SENT` for all of these, and only its debug output has the cause."""
METADATA_SERVICE = re.compile(r"/latest/(api/token|meta-data)|/computeMetadata/|/metadata/identity/")
ADVICE = {
    "40[13] |credential|token|privileges": "Check the credentials, which need list, read, write and delete access",
    "NoSuchBucket|ContainerNotFound": "Create the bucket, or correct its name",
    "status code: 501": "Use a service that supports conditional writes and the other requests of S3",
    "redirect|AuthorizationHeaderMalformed": "Set AWS_REGION to the region of the bucket",
}


class Diagnosis(NamedTuple):
    """Why a request has failed.

    Attributes:
        cause: the cause without secrets. It is the same for all requests that fail in the same way.
        advice: what the user can do about an error that is no outage; may be empty.
        is_retried: whether another try may succeed.
        is_outage: whether a later job may succeed without any change.
    """

    cause: str
    advice: str = ""
    is_retried: bool = False
    is_outage: bool = False

    def message(self, seconds: float) -> str:
        """Returns the error message of a request that was tried for ``seconds``."""
        if self.is_outage:
            return unreachable(f"{self.cause} (tried for {seconds:.0f} s)")
        return ". ".join(filter(None, (self.cause, self.advice)))


def diagnose(error: Exception, environ: Mapping[str, str]) -> Diagnosis:
    """Explains an error of obstore or boto3. ``environ`` has the secrets that must not appear in the result."""
    details = str(error)
    text = without_secrets(details, environ) or type(error).__name__
    cause = re.sub(r"^.*Error performing \w+ (\w+://[^/\s]+)\S* in .*? - ", r"\1: ", text)
    if NOT_SENT in text and METADATA_SERVICE.search(text):
        # A new machine's metadata service may be late, but more often the user has forgotten the keys.
        cause = "no credentials are set, and the machine's metadata service does not answer"
        return Diagnosis(cause, "Set the credentials of the bucket", is_retried=True)
    if NOT_SENT in text and "InvalidCertificate" in details:
        cause = cause.replace(NOT_SENT, "the server's certificate is not valid")
        return Diagnosis(cause, "Check the service's address. AWS_CA_BUNDLE or REQUESTS_CA_BUNDLE names a private CA")
    if TRANSIENT.search(text):
        reason = next((reason for sign, reason in NETWORK_CAUSES.items() if re.search(sign, details)), NOT_SENT)
        return Diagnosis(cause.replace(NOT_SENT, reason), is_retried=True, is_outage=True)
    return Diagnosis(cause, next((cure for sign, cure in ADVICE.items() if re.search(sign, text)), ""))


def unreachable(cause: str) -> str:
    """Returns the error message of a request that has failed in an outage."""
    return f"{UNREACHABLE}: {cause}. If that lasts, check the service's address and the network"


def announce(text: str) -> None:
    """Passes ``text`` to the `LISTENERS`."""
    for listener in LISTENERS:
        listener(text)
