"""Files that would block the process or exhaust its memory are rejected immediately."""

import os
from pathlib import Path

import pytest

from rotator.config import SecretResolver, SecretSource, load, parse
from rotator.errors import ConfigurationError
from tests.support.samples.config import GOOD


def load_error(path: Path) -> str:
    with pytest.raises(ConfigurationError) as caught:
        load(path)
    (problem,) = caught.value.problems
    return problem


def test_a_pipe_without_a_writer_is_rejected_without_blocking(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert load_error(pipe).endswith("is a pipe or a device: use a regular file")
    with pytest.raises(ConfigurationError, match="is a pipe or a device"):
        SecretResolver({}).read(SecretSource(file=pipe), "vault.auth.token")


def test_an_endless_device_file_is_rejected() -> None:
    assert load_error(Path("/dev/zero")).endswith("is a pipe or a device: use a regular file")


def test_a_folder_is_rejected(tmp_path: Path) -> None:
    assert load_error(tmp_path).endswith("cannot be read: Is a directory")


def test_a_file_that_is_too_long_is_rejected_before_it_is_read(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text(GOOD)
    os.truncate(file, 50_000_000)
    assert load_error(file).endswith("is larger than 4194304 bytes")
    with pytest.raises(ConfigurationError, match="is larger than 65536 bytes"):
        SecretResolver({}).read(SecretSource(file=file), "vault.auth.token")


def test_a_link_to_a_regular_file_is_followed(tmp_path: Path) -> None:
    (tmp_path / "real.toml").write_text(GOOD)
    (tmp_path / "config.toml").symlink_to(tmp_path / "real.toml")
    assert len(load(tmp_path / "config.toml").targets) == 2


def test_dots_in_strings_and_comments_do_not_count_as_key_nesting() -> None:
    names = ", ".join(f'"{number}.{".".join("a" * 25)}.example.com"' for number in range(100))
    hook = f'[[hook]]\non = "published"\ncall = ["true", {names}]  # {"a." * 30}\n'
    policy = f'[policy."{".".join("a" * 30)}"]\n'
    assert len(parse((GOOD + hook + policy).encode(), Path("config.toml")).hooks[0].call) == 101


@pytest.mark.parametrize(
    "written",
    [
        ".".join(["a"] * 50_000) + " = 1\n",
        "[" + ".".join(["a"] * 900) + "]\n",
        "\n".join(f"[x{number}.{'.'.join('a' * 21)}]" for number in range(20_000)),
        "x = { " + "a . " * 21 + "a = 1 }\n",
        "x = " + "{ a = " * 80 + "1" + " }" * 80 + "\n",
        "x = " + "[" * 100_000 + "]" * 100_000 + "\n",
    ],
    ids=[
        "a key of 50000 parts",
        "a header of 900 parts",
        "20000 deep headers",
        "a key in braces",
        "80 tables",
        "100000 arrays",
    ],
)
def test_deep_nesting_is_reported_without_a_traceback(written: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        parse((GOOD + written).encode(), Path("config.toml"))
    assert all(problem.startswith("config.toml") for problem in caught.value.problems)
