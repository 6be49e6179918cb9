"""Appended to a Python recipe: calls its client in every way, and prints each answer or error."""

import asyncio
import inspect
import itertools
import json

REQUEST = {"model": "openrouter/auto", "messages": [{"role": "user", "content": "ping"}]}


def completion_calls(send):
    return [
        lambda: send(**REQUEST).choices[0].message.content,
        lambda: "".join(chunk.choices[0].delta.content for chunk in send(**REQUEST, stream=True)),
    ]


def async_completion_calls(send):
    async def plain():
        return (await send(**REQUEST)).choices[0].message.content

    async def streaming():
        stream = await send(**REQUEST, stream=True)
        return "".join([chunk.choices[0].delta.content async for chunk in stream])

    return [plain, streaming]


def openai_calls(client):
    return completion_calls(client.chat.completions.create)


def async_openai_calls(client):
    return async_completion_calls(client.chat.completions.create)


def openrouter_calls(client):
    return completion_calls(client.chat.send) + async_completion_calls(client.chat.send_async)


def langchain_calls(model):
    async def plain():
        return (await model.ainvoke("ping")).content

    async def streaming():
        return "".join([chunk.content async for chunk in model.astream("ping")])

    return [
        lambda: model.invoke("ping").content,
        lambda: "".join(chunk.content for chunk in model.stream("ping")),
        plain,
        streaming,
    ]


def pydantic_ai_calls(agent):
    async def plain():
        return (await agent.run("ping")).output

    async def streaming():
        async with agent.run_stream("ping") as result:
            return await result.get_output()

    return [plain, streaming]


async def send_forever(calls):
    for call in itertools.cycle(calls):
        try:
            result = call()
            answer = await result if inspect.isawaitable(result) else result
        except Exception as error:  # noqa: BLE001 - every failure counts
            answer = repr(error)
        print(json.dumps({"answer": answer}), flush=True)
        await asyncio.sleep(0.2)
