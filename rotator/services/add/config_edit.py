"""Turns a plan into the text of the configuration."""

from __future__ import annotations

from rotator.config import Config, editor, parse
from rotator.config.generator import render_target
from rotator.core.keys.discovery import ProposedTarget
from rotator.errors import ConfigurationError
from rotator.services.add.model import AddPlan, AddRefusedError, TargetOrigin, TargetPlan


def apply_plan(plan: AddPlan, config: Config, text: str) -> tuple[Config, str]:
    """Return the configuration that a plan leads to, and its text. No file is changed.

    Raises:
        AddRefusedError: the result would be invalid, for example because of inline tables.
    """
    indexes = {target.name: index for index, target in enumerate(config.targets)}
    for target in plan.targets:
        if target.origin is TargetOrigin.CONFIGURATION:
            text = _edit_target(text, config, indexes[target.name], target)
        else:
            text = editor.append_table(text, _render_new_target(target))
        if (change := target.hook) is not None and not change.is_unchanged:
            text = (
                editor.append_table(text, editor.render_hook(change.hook))
                if change.index is None
                else editor.update_hook(text, change.index, change.hook)
            )
    try:
        return parse(text.encode(), config.source), text
    except ConfigurationError as error:
        raise AddRefusedError(
            f"cannot edit {config.source}, because the result would be invalid: {error.problems[0]}",
            "if the file has inline tables, write them as [openrouter], [[target]] and [[hook]] "
            "tables, and run the command again",
        ) from None


def _edit_target(text: str, config: Config, index: int, plan: TargetPlan) -> str:
    """Return the text with a plan's files in the `files` of an existing target."""
    for file in plan.new_files:
        text = editor.add_target_file(text, index, file)
    imported = config.targets[index].imported_from
    for position in reversed(range(len(imported))):
        if imported[position] in plan.moved_files:
            text = editor.remove_imported_file(text, index, position)
    return text


def _render_new_target(plan: TargetPlan) -> str:
    # A target's limit stays at OpenRouter, where each new key inherits it from the old key.
    target = ProposedTarget(
        plan.name,
        plan.secret.path,
        plan.secret.field,
        is_unlimited=plan.key is None or plan.key.limit is None,
    )
    return render_target(target, plan.new_files)
