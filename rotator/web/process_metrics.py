"""Prometheus's standard `process_*` metrics, read from the process's own directory in `/proc`.

prometheus_client's collector also needs `/proc/stat`, and reports nothing without it. The systemd
units hide that file with `ProcSubset=pid`.
"""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

PROC_SELF = Path("/proc/self")


def collect_process_metrics(started_at: datetime) -> list[Metric]:
    """Return the metrics, or none on a system without `/proc`."""
    try:
        virtual_pages, resident_pages, *_ = map(int, (PROC_SELF / "statm").read_bytes().split())
        open_files = len(list((PROC_SELF / "fd").iterdir()))
    except OSError:
        return []
    page_size, times = os.sysconf("SC_PAGE_SIZE"), os.times()
    gauges = (
        ("virtual_memory_bytes", "Size of the address space.", virtual_pages * page_size),
        ("resident_memory_bytes", "Physical memory in use.", resident_pages * page_size),
        ("start_time_seconds", "When the process started.", started_at.timestamp()),
        ("open_fds", "Open file descriptors.", open_files),
        ("max_fds", "Limit on open file descriptors.", os.sysconf("SC_OPEN_MAX")),
    )
    cpu_seconds = times.user + times.system
    return [
        *(GaugeMetricFamily(f"process_{name}", text, value) for name, text, value in gauges),
        CounterMetricFamily("process_cpu_seconds_total", "User and system CPU time.", cpu_seconds),
    ]
