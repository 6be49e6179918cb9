"""Resolving secret references, and errors that never show a secret's content."""

import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType

import pytest

from rotator.config import SecretResolver, SecretSource
from rotator.core.target import SecretRef
from rotator.errors import ConfigurationError
from rotator.secret import Secret
from rotator.services.setup.vault_environment import read_text_or_empty

VALUE = "correct-horse-battery"


def resolve_secret(
    source: SecretSource,
    env: Mapping[str, str] = MappingProxyType({}),
    read_vault: Callable[[SecretRef], Secret | None] = lambda _: None,
) -> str:
    return SecretResolver(env, read_vault).read(source, "openrouter.management_key").reveal()


def resolution_error(source: SecretSource) -> str:
    with pytest.raises(ConfigurationError) as caught:
        resolve_secret(source)
    assert VALUE not in "".join(traceback.format_exception(caught.value))
    assert caught.value.__cause__ is None
    (problem,) = caught.value.problems
    return problem


def source(**reference: str) -> SecretSource:
    return SecretSource.model_validate(reference)


@pytest.mark.parametrize("ending", ["", "\n", "\r\n"])
def test_one_trailing_newline_in_a_secret_file_is_stripped(tmp_path: Path, ending: str) -> None:
    file = tmp_path / "key"
    file.write_bytes(f"{VALUE}{ending}".encode())
    assert resolve_secret(source(file=str(file))) == VALUE


def test_a_byte_order_mark_is_no_part_of_a_token(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{VALUE}\r\n", encoding="utf-8-sig")
    assert resolve_secret(source(file=str(file))) == VALUE
    assert read_text_or_empty(file).strip() == VALUE


KEY = f"sk-or-mgmt-{'5e' * 32}"


@pytest.mark.parametrize(
    "form",
    ['"{}"', "OPENROUTER_MANAGEMENT_KEY={}", "export KEY='{}'\r\n", "\ufeff{}\n", " {} \n\n"],
)
def test_quotes_whitespace_and_variable_names_around_a_management_key_are_stripped(
    tmp_path: Path, form: str
) -> None:
    text = form.format(KEY)
    file = tmp_path / "key"
    file.write_bytes(text.encode())
    assert resolve_secret(source(file=str(file))) == KEY
    assert resolve_secret(source(env="KEY"), env={"KEY": text}) == KEY


@pytest.mark.parametrize("quote", ["'", '"'])
def test_quotes_around_any_secret_are_stripped(quote: str) -> None:
    """`docker run --env-file` keeps them."""
    assert resolve_secret(source(env="TOKEN"), env={"TOKEN": f"{quote}hvs.a'b{quote}"}) == "hvs.a'b"


def test_a_file_is_read_again_each_time(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_text("first")
    reference = source(file=str(file))
    assert resolve_secret(reference) == "first"
    file.write_text("second")
    assert resolve_secret(reference) == "second"


def test_environment_credential_and_vault_references_are_resolved(tmp_path: Path) -> None:
    (tmp_path / "management-key").write_text(VALUE)
    requested: list[SecretRef] = []

    def read_vault(reference: SecretRef) -> Secret:
        requested.append(reference)
        return Secret(VALUE)

    assert resolve_secret(source(env="KEY"), env={"KEY": VALUE}) == VALUE
    folder = {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    assert resolve_secret(source(credential="management-key"), env=folder) == VALUE
    assert resolve_secret(source(vault="/secret//root#key"), read_vault=read_vault) == VALUE
    assert requested == [SecretRef("secret/root", "key")]


def test_a_reference_that_cannot_be_resolved_is_named_in_the_error(tmp_path: Path) -> None:
    missing = tmp_path / "key"
    assert resolution_error(source(file=str(missing))) == (
        f"openrouter.management_key: file {missing}: cannot be read: No such file or directory"
    )
    assert resolution_error(source(env="KEY")).endswith(
        "env KEY: is not set: export this environment variable before you start rotator (sudo does not pass it on)"
    )
    assert "systemd sets it" in resolution_error(source(credential="key"))
    loaded = {"CREDENTIALS_DIRECTORY": str(tmp_path)}
    with pytest.raises(ConfigurationError, match="generate the units"):
        resolve_secret(source(credential="key"), env=loaded)
    assert resolution_error(source(vault="a/b#c")).endswith("vault a/b#c: does not exist")


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"", "is empty"),
        (b"\n", "is empty"),
        (f"{VALUE}\n\n".encode(), "line breaks"),
        (f"{VALUE} ".encode(), "spaces"),
        (f"{VALUE}\x00".encode(), "other characters"),
        (f"{VALUE}é".encode(), "other characters"),
        (VALUE.encode() + b"\xff", "is not UTF-8 text"),
        (VALUE.encode() * 10_000, "is larger than"),
    ],
)
def test_an_unusable_secret_is_rejected_without_being_shown(
    tmp_path: Path, content: bytes, said: str
) -> None:
    file = tmp_path / "key"
    file.write_bytes(content)
    assert said in resolution_error(source(file=str(file)))
