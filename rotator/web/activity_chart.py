"""Lays out the status page's chart: the credits spent on each of 30 days, stacked by model.

Positions are percentages of the plot, so that the bars stretch with the window and the text does not.
"""

from collections.abc import Sequence
from datetime import date
from math import ceil, floor, log10

from rotator.core.formatting import format_money
from rotator.core.spending.activity import ActivityReport, format_day
from rotator.core.spending.surges import Surge, find_largest_surge
from rotator.core.spending.usage import SpendAmount
from rotator.structs import Frozen

MAX_MODELS = 5
"""How many models have a color of their own. The others share one."""

_MAX_GRID_INTERVALS = 4
_BAR_SHARE_OF_DAY = 0.74
_DAYS_BETWEEN_LABELS = 7


class ChartSeries(Frozen):
    """The credits spent on each day on one model, or on all minor models. `style` is a CSS class."""

    name: str
    style: str
    amounts: Sequence[float]


class ChartSegment(Frozen):
    """One series' part of a day's bar."""

    series: ChartSeries
    amount: float
    y: float
    height: float


class ChartDay(Frozen):
    """One day's bar, with a segment for each series from the bottom up. `x` is its center."""

    label: str
    x: float
    spent: SpendAmount
    segments: Sequence[ChartSegment]
    is_incomplete: bool


class SurgeMark(Frozen):
    """The highlighted days of a surge, and the rest of the sentence that begins with its model."""

    x: float
    width: float
    model: str
    text: str


class ActivityChart(Frozen):
    """The chart. `gridlines` has the position and the label of each horizontal line."""

    series: Sequence[ChartSeries]
    days: Sequence[ChartDay]
    gridlines: Sequence[tuple[float, str]]
    total: SpendAmount
    surge: SurgeMark | None

    @property
    def bar_width(self) -> float:
        return round(100 * _BAR_SHARE_OF_DAY / len(self.days), 2)

    @property
    def labeled_days(self) -> Sequence[ChartDay]:
        """The days that the axis names, counted from the last day."""
        return self.days[::-_DAYS_BETWEEN_LABELS]


def build_activity_chart(report: ActivityReport) -> ActivityChart:
    """Return the chart of a report."""
    surge = find_largest_surge(report)
    series = _select_series(report, surge)
    totals = report.sum_by_day()
    grid = _choose_grid(max(spent.credits for spent in totals.values()))
    days = [
        ChartDay(
            label=format_day(day),
            x=round(100 * (index + 0.5) / len(totals), 2),
            spent=spent,
            segments=_stack_segments(series, index, grid[-1]),
            is_incomplete=day in report.incomplete_days,
        )
        for index, (day, spent) in enumerate(totals.items())
    ]
    gridlines = [(round(100 - 100 * amount / grid[-1], 2), _format_tick(amount)) for amount in grid]
    mark = _mark_surge(surge, report.days) if surge is not None else None
    return ActivityChart(series, days, gridlines, report.total, mark)


def _select_series(report: ActivityReport, surge: Surge | None) -> list[ChartSeries]:
    """Return the most expensive models, including that of the surge, and the sum of the others."""
    by_model = report.sum_daily_credits_by_model()
    paid = [model for model, amounts in by_model.items() if any(amounts)]
    named = paid[:MAX_MODELS]
    if surge is not None and surge.model not in named:
        named[-1] = surge.model
    series = [ChartSeries(model, f"m{rank}", by_model[model]) for rank, model in enumerate(named)]
    if others := [model for model in paid if model not in named]:
        name = others[0] if len(others) == 1 else f"{len(others):,} other models"
        days = zip(*(by_model[model] for model in others), strict=True)
        series.append(ChartSeries(name, "others", [sum(amounts) for amounts in days]))
    return series


def _choose_grid(highest: float) -> list[float]:
    """Return evenly spaced round amounts, from zero to at least `highest`."""
    min_step = max(0.01, highest / _MAX_GRID_INTERVALS)
    magnitude = 10.0 ** floor(log10(min_step))
    step = next(factor * magnitude for factor in (1, 2, 5, 10) if factor * magnitude >= min_step)
    return [index * step for index in range(max(1, ceil(highest / step)) + 1)]


def _format_tick(amount: float) -> str:
    return f"${amount / 1000:g}k" if amount >= 1000 else format_money(amount)


def _stack_segments(
    all_series: Sequence[ChartSeries], index: int, top: float
) -> list[ChartSegment]:
    """Return the segments of one day, on an axis that ends at the amount `top`."""
    segments = []
    y = 100.0
    for series in all_series:
        amount = series.amounts[index]
        # A refund has no height, so the other segments could rise above the axis.
        height = min(y, round(100 * max(0.0, amount) / top, 2))
        y = round(y - height, 2)
        segments.append(ChartSegment(series, amount, y, height))
    return segments


def _mark_surge(surge: Surge, days: Sequence[date]) -> SurgeMark:
    first = format_day(surge.days[0])
    cost = format_money(surge.daily)
    if len(surge.days) == 1:
        text = f"cost {cost} on {first}"
    elif surge.days[-1] == days[-1]:
        text = f"has cost {cost} a day since {first}"
    else:
        text = f"cost {cost} a day from {first} to {format_day(surge.days[-1])}"
    return SurgeMark(
        x=round(100 * days.index(surge.days[0]) / len(days), 2),
        width=round(100 * len(surge.days) / len(days), 2),
        model=surge.model,
        text=f"{text}, up from {format_money(surge.daily_before)} a day.",
    )
