"""A small web application that gives each customer an OpenRouter key, without an operator.

Customers sign up, see their spending, get a warning near their limit, replace their key, and
upgrade or buy credit.

Requires Vault, fastapi, httpx, jinja2 and uvicorn. Run it with:

VAULT_ADDR=… VAULT_TOKEN=… ALLOWANCES_TOKEN=… HOOK_SECRET=… uvicorn sign_up:app

With `rotator sandbox`, set OPENROUTER_URL to the address that it prints, because the default is the
real OpenRouter. If the daemon does not listen on 127.0.0.1:9464, set ROTATOR_URL.

See `rotator docs customers` for the group and its plans, `rotator docs customer-signup` for the two
Vault policies that VAULT_TOKEN needs, for ALLOWANCES_TOKEN, and for the threshold hook that calls
/rotator with HOOK_SECRET. Customers can copy their keys here, so use `policy = "on-request"`.
"""

import asyncio
import hashlib
import hmac
import logging
import os
import secrets
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any
from urllib.parse import parse_qsl

import httpx
from fastapi import Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import HTMLResponse, RedirectResponse
from jinja2 import Environment

# Async clients with timeouts, so that an unavailable service cannot block unrelated pages.
vault = httpx.AsyncClient(
    base_url=f"{os.environ['VAULT_ADDR']}/v1/secret",
    headers={"X-Vault-Token": os.environ["VAULT_TOKEN"]},
    timeout=5,
)
rotator = httpx.AsyncClient(
    base_url=os.environ.get("ROTATOR_URL", "http://127.0.0.1:9464"),
    headers={"Authorization": f"Bearer {os.environ.get('ALLOWANCES_TOKEN')}"},
    timeout=0.5,
)
APPLY_TIMEOUT = 5  # rotator waits up to 3 seconds for the result of a change
openrouter = httpx.AsyncClient(
    base_url=os.environ.get("OPENROUTER_URL", "https://openrouter.ai/api/v1"), timeout=60
)

# autoescape prevents HTML injection through visitors' input and the model's output.
PAGE = Environment(autoescape=True).from_string("""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>Shop</title><style>body { font: 1rem/1.6 sans-serif; max-width: 40rem; margin: 2rem auto; padding: 0 1rem }</style>
{% if problem %}
  <h1>That did not work</h1><p>{{ problem }} <a href="/">Back</a></p>
{% elif not customer %}
  <h1>Sign up</h1>{% if notice %}<p id="notice">{{ notice }}</p>{% endif %}
  <form method="post" action="/sign-up">
    <label>Your company <input name="company" required></label> <button>Sign up</button></form>
{% elif notice and not customer.key %}
  <h1>{{ customer.company }}</h1><p id="notice">{{ notice }}</p>
{% elif not customer.key %}
  <meta http-equiv="refresh" content="2; url=/">
  <h1>Welcome, {{ customer.company }}</h1><p>Your key is being prepared.</p>
{% else %}
  <h1>{{ customer.company }}</h1><form method="post" action="/ask">
    <label>Your question <input name="question" required></label> <button>Ask</button></form>
  {% if answer %}<blockquote>{{ question }}</blockquote><p id="answer">{{ answer }}</p>{% endif %}
  {% if notice %}<p id="notice">{{ notice }}</p>{% endif %}
  {% for message in customer.inbox %}<p class="message">{{ message }}</p>{% endfor %}
  <details><summary>Your API key</summary><p><code>{{ customer.key }}</code></p>
    <form method="post" action="/new-key"><input type="hidden" name="key" value="{{ customer.key_hash }}">
      <button>New key</button> The key above will stop working.</form></details>
  <p>Your plan: {{ customer.plan }}.
    {% if left and left.limit is number %}Left: ${{ "%.2f" % ([left.limit - left.spent, 0] | max) }}
      {%- if left.until %} until {{ left.until[:10] }}{% endif %}.{% endif %}</p>
  {% if customer.plan == "pro" %}
    <form method="post" action="/cancel"><button>Cancel at the end of the month</button></form>
  {% elif customer.plan != "credit" %}<form method="post" action="/upgrade">
    <button>{{ "Upgrade to" if customer.plan == "free" else "Keep" }} pro</button></form>{% endif %}
  {% if customer.plan in ("free", "credit") %}
    <form method="post" action="/buy"><button>Buy $10 of credit</button></form>{% endif %}
{% endif %}""")

# What a customer reads for each of rotator's reason codes. rotator's own message is for your log.
NOTICES = {
    "entry_refused": "We could not apply your last request. Please contact us.",
    "stop_deferred": "Your cancellation, downgrade or new key is waiting for our confirmation.",
    "being_replaced": "Your new key is being prepared. Reload this page in a moment.",
    "replacement_deferred": "Your new key is delayed. Until it is ready, your old key still works.",
    "advance_spent": "Your new key gets the rest of your balance in a few minutes.",
    "suspended": "Your account is suspended. Please contact us.",
    "ended": "Your account is closed. To return, sign up again.",
    "limit_spent": "Your plan is used up.",
    "over_limit": "Your plan is used up.",
    "budget_spent": "Our service is paused. Please try again later.",
    "credits_exhausted": "Our service is paused. Please try again later.",
}


@dataclass
class Customer:
    company: str
    plan: str = "free"
    key: str = field(default="", repr=False)
    # In production, take this from your identity provider. Never take it from a form, because a
    # visitor could enter another customer's login.
    login: str = field(default_factory=lambda: f"auth0|{secrets.token_hex(8)}")
    limit: float = 0.0  # on the prepaid plan: the earlier spending, plus all payments
    list_version: int = 0  # the version of the customer list that our last write created
    inbox: list[str] = field(default_factory=list)  # in production, send emails

    @property
    def key_hash(self) -> str:
        return hashlib.sha256(self.key.encode()).hexdigest()

    @property
    def id(self) -> str:
        """The id at rotator, which allows no "|". Replacing it could merge two logins, so hash."""
        return hashlib.sha256(self.login.encode()).hexdigest()[:32]


customers: dict[str, Customer] = {}  # by session id; use your database in production
handled_events: set[str] = set()  # in production, a unique column in your database
payments = asyncio.Lock()
log = logging.getLogger("uvicorn.error")
app = FastAPI()
Session = Annotated[str, Cookie()]


async def signed_in(session: Session = "") -> Customer:
    """Return the signed-in customer. Trust only the session, never the URL or a form field."""
    if session not in customers:
        raise HTTPException(303, headers={"Location": "/"})
    return customers[session]


async def sent(request: Request) -> dict[str, str]:
    return dict(parse_qsl((await request.body()).decode(errors="replace")))


SignedIn = Annotated[Customer, Depends(signed_in)]
Form = Annotated[dict[str, str], Depends(sent)]


def page(status: int = 200, **shown: object) -> Response:
    return HTMLResponse(PAGE.render(shown), status, {"Cache-Control": "no-store"})  # it has a key


@app.exception_handler(httpx.HTTPError)
async def away(request: Request, error: httpx.HTTPError) -> Response:
    log.error("%s: %r", request.url.path, error)
    return page(503, problem="Please try again in a minute.")


async def save(customer: Customer, **settings: str | float) -> None:
    """Write a customer's settings to the customer list in Vault. The write is safe to repeat.

    Vault accepts any entry. Only `read_status` shows whether rotator has accepted it too.
    """
    change: dict[str, object] = {"data": {customer.id: settings}}
    merge = {"Content-Type": "application/merge-patch+json"}
    while (answer := await vault.patch("/data/customers", json=change, headers=merge)).is_error:
        if answer.status_code != 400 or "check-and-set" not in answer.text:
            answer.raise_for_status()
        # Vault requires check-and-set, or another write came first. Retry with the current version.
        current = (await vault.get("/metadata/customers")).raise_for_status().json()["data"]
        change["options"] = {"cas": current["current_version"]}
    customer.plan = str(settings.get("plan", customer.plan))
    customer.list_version = answer.json()["data"]["version"]
    # Make rotator apply the write now. If this request fails, rotator's next poll applies it.
    try:
        url = f"/allowances/customers/{customer.id}?list_version={customer.list_version}"
        await rotator.get(url, timeout=APPLY_TIMEOUT)
    except httpx.HTTPError as error:
        log.warning("failed to notify rotator of a change to customer %s: %r", customer.id, error)


async def read_key(customer: Customer) -> str:
    """Return the customer's current key, or "" until rotator has created the first key."""
    try:
        answer = await vault.get(f"/data/customer-keys/{customer.id}", timeout=1)
        if answer.status_code != 404:
            found = answer.raise_for_status().json()["data"]["data"]
            customer.key = found.get("OPENROUTER_API_KEY", "")
    except httpx.HTTPError as error:
        log.error("%r", error)  # keep using the cached key
    return customer.key


async def read_status(customer: Customer) -> dict[str, Any]:
    """Return the customer's state, plan, problem and spending, as rotator knows them.

    The result is empty if rotator does not respond in time. Until rotator has read our last write,
    the result has only `pending`.
    """
    try:
        answer = await rotator.get(f"/allowances/customers/{customer.id}")
        if answer.headers.get("Content-Type") != "application/json":  # even a 404 has JSON
            log.error("rotator responded with %d: %s", answer.status_code, answer.text)
            return {}
        status: dict[str, Any] = answer.json()
        if (status["list_version"] or 0) < customer.list_version:
            return {"pending": True}
        if status["problem"]:
            log.warning("customer %s: %s", customer.id, status["problem"]["message"])
        return status
    except httpx.HTTPError as error:
        log.warning("failed to read the status of customer %s from rotator: %r", customer.id, error)
        return {}


async def let_return(customer: Customer) -> None:
    """Reactivate a customer who has ended, unless the list has a more recent suspension."""
    customer.key = ""
    await save(
        customer, plan="free", limit="default"
    )  # The status that reflects this write is up to date.
    for _ in range(60):
        if "pending" not in (status := await read_status(customer)):
            break
        await asyncio.sleep(1)
    if (status.get("problem") or {}).get("reason") == "ended":
        await save(customer, plan="free", state="active")


@app.post("/sign-up")
async def sign_up(request: Request, form: Form, session: Session = "") -> Response:
    # In production, verify an email address first, so that a bot cannot create thousands of keys.
    customer = customers.get(session) or Customer(form.get("company", ""))
    if (await read_status(customer)).get("state") == "ended":
        await let_return(customer)
    else:  # Omit `state`, so that a suspended customer stays suspended.
        await save(customer, plan=customer.plan)
    customers[session := secrets.token_urlsafe()] = customer
    answer = page(202, customer=customer)
    https = request.url.scheme == "https"
    answer.set_cookie("session", session, httponly=True, samesite="lax", secure=https)
    return answer


@app.get("/")
async def account(session: Session = "") -> Response:
    """Show the account page, with status 202 while the customer's key is being prepared."""
    customer = customers.get(session)
    if customer is None:
        return page()
    status = await read_status(customer)
    reason = (status.get("problem") or {}).get("reason", "")
    notice = NOTICES.get(reason)
    if reason == "ended":
        return page(notice=notice)
    # Wait for rotator, because the secret may still have a returning customer's disabled key.
    is_current = customer.key and status.get("key") in (None, customer.key_hash)
    if not (is_current or "pending" in status or reason == "being_created"):
        await read_key(customer)
    code = 200 if customer.key or notice else 202
    return page(code, customer=customer, left=status, notice=notice)


@app.post("/ask")
async def ask(customer: SignedIn, form: Form) -> Response:
    question = {"role": "user", "content": form.get("question", "")}
    answer = await openrouter.post(
        "/chat/completions",
        headers={"Authorization": f"Bearer {await read_key(customer)}"},
        # Set max_tokens, because OpenRouter rejects a request whose longest possible response
        # would cost more than the key's remaining limit.
        json={"model": "openrouter/auto", "messages": [question], "max_tokens": 1000},
    )
    if answer.status_code in (401, 402, 403):
        reason = ((await read_status(customer)).get("problem") or {}).get("reason", "")
        unknown = "Your key cannot spend right now. Please try again in a few minutes."
        return page(402, problem=NOTICES.get(reason, unknown))
    said = answer.raise_for_status().json()["choices"][0]["message"]["content"]
    status = await read_status(customer)
    return page(customer=customer, question=question["content"], answer=said, left=status)


@app.post("/new-key")
async def new_key(customer: SignedIn, form: Form) -> Response:
    """Replace the key that the page showed, so that a second click does not replace the new key."""
    if await read_key(customer) and form.get("key") == customer.key_hash:
        await save(customer, leaked=customer.key_hash)
    return RedirectResponse("/", 303)


@app.post("/rotator")
async def receive_threshold(request: Request) -> Response:
    """Warn a customer who has passed a share of the limit. rotator repeats the event until a 2xx."""
    secret = os.environ["HOOK_SECRET"].encode()
    signature = f"sha256={hmac.new(secret, await request.body(), 'sha256').hexdigest()}"
    received = request.headers.get("X-Rotator-Signature", "")
    if not hmac.compare_digest(signature.encode(), received.encode()):
        return Response(status_code=401)
    event = await request.json()
    customer = next((one for one in customers.values() if one.id == event["member"]), None)
    if customer is not None and event["id"] not in handled_events:  # An event can arrive twice.
        handled_events.add(event["id"])
        left = f"Your plan is running low: ${event['limit'] - event['spent']:.2f} is left."
        customer.inbox.append(NOTICES["limit_spent"] if event["percent"] == 100 else left)
    return Response(status_code=204)


@app.post("/upgrade")
async def upgrade(customer: SignedIn) -> Response:
    # In production, collect the payment first. Take the plan from the payment, not the request.
    if customer.plan != "credit":  # Another plan would drop the credit.
        await save(customer, plan="pro")
    return RedirectResponse("/", 303)


@app.post("/buy")
async def buy_credit(customer: SignedIn) -> Response:
    # In production, collect the payment first, and lock the customer's row until it is applied.
    async with payments:
        limit: float | None = customer.limit
        if customer.plan != "credit":  # The limit also counts the spending on other plans.
            limit = (await read_status(customer)).get("lifetime_spent")
        if limit is None:
            return page(503, problem="Please try again in a minute.")
        await save(customer, plan="credit", limit=round(limit + 10, 6))
        customer.limit = limit + 10
    return RedirectResponse("/", 303)


@app.post("/cancel")
async def cancel(customer: SignedIn) -> Response:
    if customer.plan == "pro":  # paid until the end of the month, at midnight UTC
        next_month = (datetime.now(UTC).replace(day=1) + timedelta(days=32)).replace(day=1)
        await save(customer, plan=f"pro until {next_month:%Y-%m-%d} then free")
    return RedirectResponse("/", 303)
