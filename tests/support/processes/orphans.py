"""Watch an installation for orphaned keys while rotator's processes run."""

import threading
from dataclasses import dataclass, field

from tests.support.processes.harness import Installation


@dataclass(slots=True)
class OrphanWatcher:
    """Repeatedly checks for orphans: enabled keys of rotator's that are in no ledger or secret.

    The keys are listed before the ledgers and secrets are read, so the claim of every listed key
    has already been written. A key that rotator removed in between is no longer enabled when a
    second listing confirms the suspects.
    """

    installation: Installation
    pause: float = 0.1
    stop: threading.Event = field(default_factory=threading.Event)
    orphans: list[str] = field(default_factory=list)
    samples: int = 0
    error: BaseException | None = None

    def run(self) -> None:
        try:
            while not self.stop.wait(self.pause):
                self.sample()
        except BaseException as error:  # noqa: BLE001 - re-raised by the thread that joins this one
            self.error = error

    def sample(self) -> None:
        """Check for orphans once."""
        enabled = [key for key in self.installation.minted() if key.usable]
        hashes, nonces = self.known()
        suspects = [
            key
            for key in enabled
            if key.hash not in hashes and key.marker is not None and key.marker.nonce not in nonces
        ]
        if suspects:
            still_enabled = {key.hash for key in self.installation.minted() if key.usable}
            self.orphans += [
                f"{key.name} {key.hash}" for key in suspects if key.hash in still_enabled
            ]
        self.samples += 1

    def known(self) -> tuple[set[str], set[str]]:
        """Return the hashes in secrets and ledgers, and the nonces of open and abandoned claims."""
        hashes: set[str] = set()
        nonces: set[str] = set()
        for target in self.installation.targets:
            ledger = self.installation.ledger(target)
            served = self.installation.served(target).hash
            hashes |= {served} if served else set()
            if ledger is None:
                continue
            hashes |= {entry["hash"] for entry in ledger["retiring"]}
            hashes |= {ledger["served"]["hash"]} if ledger["served"] else set()
            nonces |= {nonce.removeprefix("?") for nonce in ledger["abandoned"]}
            claim = ledger.get("claim")
            if claim is not None:
                nonces |= {claim["nonce"]} if claim["nonce"] else set()
                hashes |= {claim["key"]} if claim["key"] else set()
        return hashes, nonces
