"""Redaction masks credentials, and keeps hashes and other diagnostic text readable."""

import hashlib
import json
import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.redaction import redact, redact_bytes

KEY = "sk-or-v1-" + "5e" * 32
HVS = "hvs.CAESIJ8-example_token-0123456789abcdef"
LEGACY = "s.Zx81QmNvb3kGp0aRt5LwYc2d"
JWT = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJyb3RhdG9yIn0.c2lnbmF0dXJl"

CREDENTIALS = [KEY, HVS, "hvb.AAAAAQJexample01", "hvr.example0123", LEGACY, JWT]


@pytest.mark.parametrize("credential", CREDENTIALS)
@pytest.mark.parametrize(
    "frame", ["{}", "a {} b", '{{"a": "{}"}}', "({})", "é{}é", "x={}\n", "\t{}"]
)
def test_a_credential_is_masked_in_any_surrounding_text(credential: str, frame: str) -> None:
    text = frame.format(credential)
    assert credential[8:] not in redact(text)
    assert credential.encode() not in redact_bytes(text.encode())


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("Authorization: Bearer abcDEF123", "Authorization: ***"),
        ("got bearer abcDEF123456 back", "got bearer *** back"),
        ("{'X-Vault-Token': 'f81d4fae-7dec'}", "{'X-Vault-Token': '***'}"),
        ("[(b'Authorization', b'Basic dXNlcjpwYXNz')]", "[(b'Authorization', b'***')]"),
        ('{"secret_id": "6a174c20-f6de-a53c"}', '{"secret_id": "***"}'),
        ("proxy http://ana:pa55word@proxy:3128/", "proxy http://***@proxy:3128/"),
    ],
)
def test_a_value_is_masked_if_its_context_identifies_it_as_a_credential(
    text: str, masked: str
) -> None:
    assert redact(text) == masked


@pytest.mark.parametrize(
    "text",
    [
        hashlib.sha256(b"key").hexdigest(),
        f"key {'0a' * 32} is disabled",
        "openrouter.management_key: no such file",
        "secret/apps/billing#OPENROUTER_API_KEY",
        "https://vault.example.com:8200/v1/secret/data/apps/billing",
        "billing-apis.example.com, targets.json, hvs.",
        "unauthorised: authorization failed",
        "customers/risk-or-reward, customers/ask-or-answer-2027, customers/ann@hvs.consulting",
    ],
)
def test_hashes_and_other_diagnostic_text_are_not_masked(text: str) -> None:
    assert redact(text) == text
    assert redact_bytes(text.encode()) == text.encode()


@pytest.mark.parametrize("key", [KEY, KEY[:20], "sk-or-mgmt-abcdef", f"sk-or-next-{'Zx81' * 8}"])
@pytest.mark.parametrize("before", ["%3D", "\\n", "key"])
def test_a_key_is_masked_directly_after_a_letter(before: str, key: str) -> None:
    assert redact(before + key) == f"{before}sk-or-***"


@given(st.text(alphabet=string.printable), st.sampled_from(CREDENTIALS), st.text())
def test_json_stays_json_when_its_bytes_are_masked(
    before: str, credential: str, after: str
) -> None:
    document = json.dumps({"a": [before + " " + credential, None, 1.5], after: True}).encode()
    masked = redact_bytes(document)
    assert (
        json.loads(masked).keys() == json.loads(document).keys() or credential.encode() in document
    )
    assert credential.encode() not in masked


@given(st.text(), st.sampled_from(CREDENTIALS), st.text())
def test_masking_is_idempotent(before: str, credential: str, after: str) -> None:
    once = redact(f"{before}{credential} {after}")
    assert redact(once) == once


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_masking_takes_linear_time_on_adversarial_input() -> None:
    """A quadratic search would take hours for these."""
    for text in ("password=", "://a:", "sk-or-", "eyJ", "s."):
        redact(text * 200_000)
