// Appended to a JavaScript recipe: calls its client in every way, and prints each answer or error.
import { setTimeout as pause } from "node:timers/promises";
import { generateText, streamText } from "ai";

const request = { model: "openrouter/auto", messages: [{ role: "user", content: "ping" }] };

function completionCalls(send) {
  const content = (chunk) => chunk.choices[0].delta.content;
  return [
    async () => (await send(request)).choices[0].message.content,
    async () => (await Array.fromAsync(await send({ ...request, stream: true }), content)).join(""),
  ];
}

function openaiCalls(client) {
  return completionCalls((body) => client.chat.completions.create(body, { maxRetries: 0 }));
}

function openrouterCalls(client) {
  const options = { retries: { strategy: "none" } };
  return completionCalls((chatRequest) => client.chat.send({ chatRequest }, options));
}

function vercelCalls(model) {
  const options = { model, prompt: "ping", maxRetries: 0 };
  return [async () => (await generateText(options)).text, async () => streamText(options).text];
}

async function sendForever(calls) {
  for (;;) {
    for (const call of calls) {
      console.log(JSON.stringify({ answer: await call().catch(String) }));
      await pause(200);
    }
  }
}
