"""A simulated process that polls the key listing."""

from rotator.core.model.snapshot import Snapshot
from rotator.engine.observation.key_watch import observe_with_listing, poll_key_listing
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.engine.resync import resync
from tests.support.engine.harness import EngineHarness


class Watcher:
    """A process that polls the key listing, and reconciles the targets that changed."""

    def __init__(self, harness: EngineHarness) -> None:
        self.harness = harness
        self.reports: dict[str, ReconcileReport] = {
            report.target.name: report
            for report in resync(harness.context, harness.targets).reports
        }

    def snapshots(self) -> list[Snapshot]:
        return [report.snapshot for report in self.reports.values() if report.snapshot is not None]

    def watch(self) -> tuple[str, ...]:
        """Poll once, reconcile the targets that changed, and return their names."""
        context = self.harness.context
        account, changed_targets = poll_key_listing(context, self.snapshots())
        for configured_target in self.harness.targets:
            if configured_target.name in changed_targets:
                observation = observe_with_listing(context, configured_target, None, account)
                self.reports[configured_target.name] = reconcile(
                    context, configured_target, observation=observation
                )
        return changed_targets
