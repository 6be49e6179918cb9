"""An application that has its key in its own files, and the target that keeps them up to date."""

import json
import re
from datetime import timedelta

from tests.support.embedded import EmbeddedStand

NAME = "billing-api"
POLICY = 'every = "30d"\ngrace = "1d"\nquarantine = "1d"'


class Application:
    """The application of the target `NAME`. Its hooks log their runs, and fail on request."""

    def __init__(self, stand: EmbeddedStand) -> None:
        self.stand = stand
        self.folder = stand.folder / "my app"
        self.folder.mkdir()
        self.first = stand.make_key()
        self.env = self.folder / ".env"
        self.deploy(self.first)
        stand.put(self.first)

    def configure(self, *hooks: str, files=None, settings="", policy=POLICY) -> None:
        """Write the configuration, and let rotator adopt the key."""
        self.stand.write(policy=policy, more="".join(hooks))
        paths = [str(file) for file in ([self.env] if files is None else files)]
        with self.stand.path.open("a") as config:
            config.write(f"files = {json.dumps(paths)}\n{settings}\n")

    def hook(self, name: str, script: str = ":", *, push: bool = False, target=NAME) -> str:
        """Return a hook that logs its name, and fails while the file ``NAME.fails`` exists."""
        script = f"echo {name} >> log; [ ! -e {name}.fails ] || exit 7; {script}"
        return (
            f'[[hook]]\non = "published"\ncall = {json.dumps(["sh", "-c", script])}\n'
            f'directory = "{self.folder}"\ntargets = ["{target}"]\npush = {json.dumps(push)}\n'
        )

    def added_hook(self, name: str, directory: str, script: str = ":", *, push=False) -> str:
        """Return a `hook` in the form that `rotator add` writes, in a subdirectory."""
        (self.folder / directory).mkdir(exist_ok=True)
        script = f"echo {name} >> ../log; [ ! -e ../{name}.fails ] || exit 7; {script}"
        return (
            f'[[hook]]\non = "published"\ncall = {json.dumps(["sh", "-c", script])}\n'
            f'directory = "{self.folder / directory}"\npath = "/usr/bin:/bin"\n'
            f'targets = ["{NAME}"]\npush = {json.dumps(push)}\n'
        )

    def set_failing(self, hook: str, *, fails: bool = True) -> None:
        marker = self.folder / f"{hook}.fails"
        marker.touch() if fails else marker.unlink()

    def take_log(self) -> list[str]:
        """Return the names of the hooks that ran since the last call."""
        log = self.folder / "log"
        names = log.read_text().split() if log.exists() else []
        log.unlink(missing_ok=True)
        return names

    def deploy(self, key: str, file=None) -> None:
        """Write the application's file, as a deployment would."""
        (file or self.env).write_text(f"DEBUG=0\nOPENROUTER_API_KEY={key}\n")

    def key(self, file=None) -> str:
        """Return the first key in the application's file."""
        return re.search(r"sk-or-v1-\w+", (file or self.env).read_text())[0]

    def use(self, key: str) -> None:
        """Send a paid request with a key."""
        body = {"model": "sandbox/echo", "messages": [{"role": "user", "content": "ping"}]}
        self.stand.sandbox.account.complete(f"Bearer {key}", body)

    def run(self, *arguments: str, code: int | None = 0) -> str:
        """Run a command, check its exit code, and return its output on one line."""
        result = self.stand.call(*arguments)
        assert code in (None, result.exit_code), (result.output, result.exception)
        assert not re.search(r"sk-or-v1-\w{64}", result.output)
        return " ".join(result.output.split())

    def wait(self, code: int | None = 0, **duration: float) -> str:
        """Advance the clock, and run once, as a scheduler would."""
        self.stand.times.shift += timedelta(**duration)
        return self.run("run", "--once", code=code)

    def drain(self, code: int | None = 0) -> str:
        """Wait for long enough that an idle old key is disabled, and return the last output."""
        self.wait(None, hours=26)
        return self.wait(code, hours=26)
