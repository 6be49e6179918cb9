"""Makes the edit that a command has printed for a read-only configuration, as its reader would."""

import re
import tomllib

from rotator.config import toml_edit

STEP = re.compile(r"(?m)^(?:\d+\. |(?<=of the configuration:\n\n))(.*)\n\n((?:   .*\n)*)")
"""A numbered step, or the only step, which has no number."""
TABLE = re.compile(r'the table \[+([\w.-]+)\]+(?: with name = "([^"]+)"| number (\d+),)?', re.ASCII)


def apply_printed_edit(text, output):
    """Return a configuration's text after the steps in a command's output."""
    steps = STEP.findall(output)
    assert steps, f"there is no edit in:\n{output}"
    for instruction, lines in steps:
        if instruction == "Add this table:":
            text += f"\n{re.sub('(?m)^   ', '', lines)}"
            continue
        path = _find_table(text, instruction)
        if instruction.startswith("Delete"):
            text = toml_edit.remove_table(text, path)
        for key in re.findall(r"`(\w+)`", instruction):
            text = toml_edit.remove_value(text, (*path, key))
        for key, value in tomllib.loads(lines).items():
            text = toml_edit.set_value(text, (*path, key), value)
    return text


def _find_table(text, instruction):
    header, name, number = TABLE.search(instruction).groups()
    if name:
        return header, [table["name"] for table in tomllib.loads(text)[header]].index(name)
    return (header, int(number) - 1) if number else tuple(header.split("."))
