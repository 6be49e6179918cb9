"""The simulated OpenRouter streams a completion as server-sent events."""

import httpx
import pytest

from tests.sandbox.sdk import client

REQUEST = {"model": "sandbox/echo", "messages": [{"role": "user", "content": "ping"}]}


def complete(sandbox, key, *, stream):
    return httpx.post(
        f"{sandbox.openrouter_url}/chat/completions",
        json=REQUEST | {"stream": stream},
        headers={"Authorization": f"Bearer {key}"},
        timeout=30,
    )


def test_the_sdk_reads_a_stream_that_ends_with_its_usage_and_is_billed_once(sdk, sandbox):
    created = sdk.api_keys.create(name="chat")
    with client(sandbox, created.key) as inference:
        *chunks, last = inference.chat.send(**REQUEST, stream=True)

    assert "".join(chunk.choices[0].delta.content for chunk in chunks) == "This is the sandbox."
    assert not any(chunk.usage for chunk in chunks)
    assert last.usage.total_tokens == 2
    assert last.choices[0].finish_reason == "stop"
    assert sdk.api_keys.get(hash=created.data.hash).data.usage == sandbox.account.completion_cost


def test_a_stream_starts_with_a_comment_and_ends_with_done(sdk, sandbox):
    response = complete(sandbox, sdk.api_keys.create(name="chat").key, stream=True)

    assert response.headers["Content-Type"].startswith("text/event-stream")
    assert response.text.startswith(": OPENROUTER PROCESSING\n\ndata: {")
    assert response.text.endswith("}\n\ndata: [DONE]\n\n")


def test_a_plain_completion_names_its_provider(sdk, sandbox):
    response = complete(sandbox, sdk.api_keys.create(name="chat").key, stream=False)

    assert response.json()["provider"] == "Sandbox"


@pytest.mark.parametrize(("change", "status"), [({"disabled": True}, 401), ({"limit": 0}, 403)])
def test_a_stream_is_rejected_like_a_plain_request(sdk, sandbox, change, status):
    created = sdk.api_keys.create(name="chat")
    sdk.api_keys.update(hash=created.data.hash, **change)

    response = complete(sandbox, created.key, stream=True)

    assert response.status_code == status
    assert response.json() == complete(sandbox, created.key, stream=False).json()
