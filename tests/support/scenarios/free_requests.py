"""An OpenRouter whose `last_used_at` ignores free requests, so that only the activity has them."""


class FreeRequests:
    """Sends free requests, and records the hashes of the keys whose activity rotator reads."""

    def __init__(self, stand, monkeypatch) -> None:
        self._account = stand.sandbox.account
        self._account.deviations.last_used_at_ignores_free_calls = True
        self.activity_reads: list[str] = []
        select_keys = self._account._select_keys

        def record(key_hash):
            if key_hash is not None:
                self.activity_reads.append(key_hash)
            return select_keys(key_hash)

        monkeypatch.setattr(self._account, "_select_keys", record)

    def send(self, key: str) -> None:
        self._account.complete(f"Bearer {key}", {"model": "sandbox/echo:free"})
