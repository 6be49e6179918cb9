"""Only rotator's own commands in a notification are exempt from the escaping."""

import pytest

from rotator.core.chat_text import escape_mentions_and_links

UNTRUSTED = "ask @everyone or see https://example.com"
ESCAPED = "ask @\u200beveryone or see https:\u200b//example.\u200bcom"
COMMAND = "`rotator status customers/ann@example.com`"


@pytest.mark.parametrize(
    "template",
    [
        "in {quote}deploy': {text}. Run {command} for details.",
        "in {quote}deploy': {text} | from {quote}main'. Run {command} or {command}.",
        "unexpected {quote} {text} ({command} has details)",
        "run {command}: in {quote}deploy': {text}",
        "{command} has details: {text}",
    ],
)
def test_a_stray_backtick_pairs_with_no_command_and_turns_off_no_escaping(template):
    text = template.format(quote="`", text=UNTRUSTED, command=COMMAND)
    expected = template.format(quote="'", text=ESCAPED, command=COMMAND)
    assert escape_mentions_and_links(text) == expected
