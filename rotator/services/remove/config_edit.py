"""Removes a target from the text of the configuration, with the tables that only it needs."""

from __future__ import annotations

from dataclasses import dataclass

from rotator.config import Config, editor, toml_edit
from rotator.services.add.config_edit import refuse_uneditable


@dataclass(frozen=True, slots=True)
class ConfigRemoval:
    """What the configuration loses with a target.

    Attributes:
        has_target: whether the configuration had the target, and not only its hooks.
        hooks: a description of each hook that is removed.
        shared_hooks: a description of each hook that stays, because it names other targets too.
    """

    has_target: bool
    hooks: tuple[str, ...]
    shared_hooks: tuple[str, ...]


def remove_from_config(config: Config, text: str, name: str) -> tuple[str, ConfigRemoval]:
    """Return the text without a target and its hooks, and the changes. No file is changed.

    Raises:
        AddRefusedError: the text cannot be edited.
    """
    hooks = {index: hook for index, hook in enumerate(config.hooks) if name in hook.targets}
    own = [index for index, hook in hooks.items() if set(hook.targets) == {name}]
    names = [target.name for target in config.targets]
    with refuse_uneditable(config):
        # Going backwards keeps the positions of earlier hooks valid.
        for index, hook in reversed(hooks.items()):
            if index in own:
                text = toml_edit.remove_table(text, ("hook", index))
            else:
                text = editor.remove_hook_target(text, index, hook.targets, name)
        if name in names:
            text = editor.remove_target(text, names.index(name))
    return text, ConfigRemoval(
        has_target=name in names,
        hooks=tuple(editor.describe_hook(hooks[index]) for index in own),
        shared_hooks=tuple(
            editor.describe_hook(hooks[index]) for index in hooks if index not in own
        ),
    )
