"""Fixtures of the end-to-end tests: one shared sandbox, and a factory for installations."""

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.harness import Installation, SandboxProcess
from tests.support.servers.vault_server import VaultServer

_NUMBERS = itertools.count(1)


@pytest.fixture(scope="session")
def sandbox() -> Iterator[SandboxProcess]:
    """The simulated OpenRouter in a separate process, without faults."""
    with SandboxProcess() as running:
        yield running


@pytest.fixture
def make_installation(
    tmp_path: Path, sandbox: SandboxProcess, real_vault: VaultServer
) -> Iterator[Callable[..., Installation]]:
    """A factory for installations. Their processes are killed at the end of the test."""
    installations: list[Installation] = []

    def make(**settings: Any) -> Installation:
        instance = f"place-{next(_NUMBERS)}"
        folder = tmp_path / instance
        folder.mkdir()
        settings = {
            "openrouter": sandbox.url,
            "vault": real_vault.address,
            "targets": ("billing",),
            **settings,
        }
        installation = Installation(
            folder=folder, instance=instance, sandbox=sandbox, real_vault=real_vault, **settings
        )
        installations.append(installation)
        return installation

    yield make
    for installation in installations:
        installation.close()
