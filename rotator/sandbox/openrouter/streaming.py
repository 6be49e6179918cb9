"""Completions as server-sent events: https://openrouter.ai/docs/api_reference/streaming."""

import json
import re
from collections.abc import Mapping
from typing import Any


def format_event_stream(completion: Mapping[str, Any]) -> str:
    """Return a finished completion as an event stream, with one chunk for each word."""
    shared = {name: completion[name] for name in ("id", "created", "model", "provider")}

    def event(content: str, finish_reason: str | None = None, **fields: Any) -> str:
        choice = {
            "index": 0,
            "delta": {"role": "assistant", "content": content},
            "finish_reason": finish_reason,
            "native_finish_reason": finish_reason,
        }
        chunk = shared | {"object": "chat.completion.chunk", "choices": [choice]} | fields
        return f"data: {json.dumps(chunk)}"

    (result,) = completion["choices"]
    events = [
        ": OPENROUTER PROCESSING",
        *(event(word) for word in re.findall(r"\s*\S+", result["message"]["content"])),
        event("", result["finish_reason"]),
        # Unlike OpenAI's usage chunk, OpenRouter's has a choice, which repeats the finish reason.
        event("", result["finish_reason"], usage=completion["usage"]),
        "data: [DONE]",
    ]
    return "\n\n".join(events) + "\n\n"
