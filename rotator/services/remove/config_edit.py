"""Removes a target from the text of the configuration, with the tables that only it needs."""

from rotator.config import Config, editor, toml_edit
from rotator.services.add.settings import is_policy_shared
from rotator.services.common.config_file import refuse_uneditable
from rotator.structs import Frozen


class ConfigRemoval(Frozen):
    """What the configuration loses with a target.

    Attributes:
        has_target: whether the configuration had the target, and not only its hooks.
        hooks: a description of each hook that is removed.
        shared_hooks: a description of each hook that stays, because it names other targets too.
        policy: the name of the policy that is removed, or None.
    """

    has_target: bool
    hooks: tuple[str, ...]
    shared_hooks: tuple[str, ...]
    policy: str | None


def remove_from_config(config: Config, text: str, name: str) -> tuple[str, ConfigRemoval]:
    """Return the text without a target, its hooks and its own policy, and the changes.

    Raises:
        ChangeRefusedError: the text cannot be edited.
    """
    hooks = {index: hook for index, hook in enumerate(config.hooks) if name in hook.targets}
    own = [index for index, hook in hooks.items() if set(hook.targets) == {name}]
    names = [target.name for target in config.targets]
    policy = _find_own_policy(config, text, name)
    with refuse_uneditable(config):
        # Going backwards keeps the positions of earlier hooks valid.
        for index, hook in reversed(hooks.items()):
            if index in own:
                text = toml_edit.remove_table(text, ("hook", index))
            else:
                text = editor.remove_hook_target(text, index, hook.targets, name)
        if name in names:
            text = editor.remove_target(text, names.index(name))
        if policy is not None:
            text = toml_edit.remove_table(text, ("policy", policy))
    return text, ConfigRemoval(
        has_target=name in names,
        hooks=tuple(editor.describe_hook(hooks[index]) for index in own),
        shared_hooks=tuple(
            editor.describe_hook(hooks[index]) for index in hooks if index not in own
        ),
        policy=policy,
    )


def _find_own_policy(config: Config, text: str, name: str) -> str | None:
    """Return the policy that `add --every` names after a target, if nothing else can use it."""
    users = editor.read_target_policies(text)
    return name if users.get(name) == name and not is_policy_shared(config, users, name) else None
