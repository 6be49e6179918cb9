"""Renders a job as a launchd property list. See launchd.plist(5)."""

import plistlib
from pathlib import Path
from xml.parsers.expat import ExpatError

from rotator.adapters.scheduler.model import INTERVAL_MINUTES, Job

LABEL_PREFIX = "local."


def render_agent(job: Job, log: Path) -> str:
    """Return the job's property list. launchd discards standard output unless it has a path."""
    document = {
        "Label": LABEL_PREFIX + job.name,
        "ProgramArguments": list(job.command),
        # Unlike `StartInterval`, this makes up for a run that was missed during sleep.
        "StartCalendarInterval": [{"Minute": minute} for minute in range(0, 60, INTERVAL_MINUTES)],
        "RunAtLoad": True,  # makes up for downtime
        "AbandonProcessGroup": True,  # an application that a hook has started outlives the run
        "StandardErrorPath": str(log),
    }
    return plistlib.dumps(document, sort_keys=False).decode()


def render_verification_agent(job: Job, label: str, output: Path) -> str:
    """Return a property list that runs the verification command once, when it is loaded."""
    document = {
        "Label": label,
        "ProgramArguments": list(job.verification_command),
        "RunAtLoad": True,
        "StandardOutPath": str(output),
        "StandardErrorPath": str(output),
    }
    return plistlib.dumps(document, sort_keys=False).decode()


def parse_config(agent: str) -> Path | None:
    """Return the configuration of a property list that `render_agent` returned, or else None."""
    try:
        arguments = plistlib.loads(agent.encode())["ProgramArguments"]
        return Path(arguments[arguments.index("--config") + 1])
    except ExpatError, LookupError, TypeError, ValueError:
        return None
