"""A small web application that gives each customer an OpenRouter key, without an operator.

Customers sign up, see their spending, get a warning near their limit, replace their key, and
upgrade or buy credit.

Requires fastapi, httpx, jinja2 and uvicorn. Run it with:

API_TOKEN=… HOOK_SECRET=… uvicorn sign_up:app

With `rotator sandbox`, set OPENROUTER_URL to the address that it prints, because the default is the
real OpenRouter. If the daemon does not listen on 127.0.0.1:9464, set ROTATOR_URL.

See `rotator docs customer-signup` for the group and its plans, for API_TOKEN, and for the threshold
hook that calls /rotator with HOOK_SECRET.
"""

import hashlib
import hmac
import logging
import os
import secrets
from dataclasses import dataclass, field
from typing import Annotated, Any
from urllib.parse import parse_qsl

import httpx
from fastapi import Cookie, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import HTMLResponse, RedirectResponse
from jinja2 import Environment

# Async clients with timeouts, so that an unavailable service cannot block unrelated pages.
rotator = httpx.AsyncClient(
    base_url=f"{os.environ.get('ROTATOR_URL', 'http://127.0.0.1:9464')}/v1/groups/customers",
    headers={"Authorization": f"Bearer {os.environ['API_TOKEN']}"},
)
READ_TIMEOUT = 5  # rotator waits up to 3 seconds for a pending change
WRITE_TIMEOUT = 15  # and up to 10 seconds for the effect of a write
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
  {% if status %}
    <p>Your plan: {{ status.plan }}
      {%- if status.next_plan %} until {{ status.next_plan.at[:10] }}, then {{ status.next_plan.plan }}{% endif %}.
      {% if status.limit_usd is number and status.spent_usd is number -%}
        Left: ${{ "%.2f" % ([status.limit_usd - status.spent_usd, 0] | max) }}
        {%- if status.resets_at %} until {{ status.resets_at[:10] }}{% endif %}.{% endif %}</p>
    {% if status.plan == "pro" and not status.next_plan %}
      <form method="post" action="/cancel"><button>Cancel at the end of the month</button></form>
    {% else %}<form method="post" action="/upgrade">
      <button>{{ "Keep" if status.plan == "pro" else "Upgrade to" }} pro</button></form>{% endif %}
    <form method="post" action="/buy"><input type="hidden" name="payment" value="{{ payment }}">
      <button>Buy $10 of credit{% if status.plan == "pro" %} for this month{% endif %}</button></form>
  {% endif %}
{% endif %}""")

# What a customer reads for each of rotator's codes. rotator's own message is for your log.
NOTICES = {
    "credit_would_be_lost": "Please spend your credit first, because that change would erase it.",
    "entry_refused": "We could not apply your last request. Please contact us.",
    "stop_deferred": "Your cancellation, downgrade or new key is waiting for our confirmation.",
    "being_replaced": "Your new key is being prepared. Reload this page in a moment.",
    "replacement_deferred": "Your new key is delayed. Until it is ready, your old key still works.",
    "advance": "Your new key gets the rest of your balance in a few minutes.",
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
    key: str = field(default="", repr=False)  # cached, so that it works while rotator is down
    # In production, take this from your identity provider. Never take it from a form, because a
    # visitor could enter another customer's login.
    login: str = field(default_factory=lambda: f"auth0|{secrets.token_hex(8)}")
    inbox: list[str] = field(default_factory=list)  # in production, send emails

    @property
    def key_hash(self) -> str:
        return hashlib.sha256(self.key.encode()).hexdigest()

    @property
    def id(self) -> str:
        """The id at rotator, which allows no "|". Replacing it could merge two logins, so hash."""
        return hashlib.sha256(self.login.encode()).hexdigest()[:32]


class RefusedError(Exception):
    """rotator has changed nothing, and would refuse the request again."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code


customers: dict[str, Customer] = {}  # by session id; use your database in production
handled_events: set[str] = set()  # in production, a unique column in your database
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


def page(code: int = 200, **shown: object) -> Response:
    html = PAGE.render(shown, payment=secrets.token_hex(8))
    return HTMLResponse(html, code, {"Cache-Control": "no-store"})  # it has a key


@app.exception_handler(httpx.HTTPError)
async def away(request: Request, error: httpx.HTTPError) -> Response:
    log.error("%s: %r", request.url.path, error)
    return page(503, problem="Please try again in a minute.")


@app.exception_handler(RefusedError)
async def refused(request: Request, error: RefusedError) -> Response:
    log.error("%s: %s", request.url.path, error)
    return page(409, problem=NOTICES.get(error.code, NOTICES["entry_refused"]))


async def call(method: str, path: str, **body: object) -> dict[str, Any]:
    """Send a request to rotator's customer API. After an `httpx.HTTPError`, it is safe to repeat."""
    timeout = READ_TIMEOUT if method == "GET" else WRITE_TIMEOUT
    answer = await rotator.request(method, f"/customers{path}", json=body or None, timeout=timeout)
    if answer.status_code in (400, 409, 422):
        error = answer.json()["error"]
        raise RefusedError(error["code"], error["message"])
    result: dict[str, Any] = answer.raise_for_status().json()
    return result


async def refresh(customer: Customer) -> dict[str, Any]:
    """Update the cached key, and return the customer as rotator knows it, or {} after a failure."""
    try:
        status = await call("GET", f"/{customer.id}")
        if status["state"] == "active" and status["key_hash"] not in (None, customer.key_hash):
            customer.key = (await call("GET", f"/{customer.id}/key"))["key"]
    except (httpx.HTTPError, RefusedError) as error:
        log.warning("failed to read customer %s from rotator: %r", customer.id, error)
        return {}
    return status


def find_notice(status: dict[str, Any]) -> str | None:
    """Return what the customer should know about a pending change, an obstacle or the state."""
    reasons = [status[name]["reason"] for name in ("pending", "problem") if status.get(name)]
    return next((NOTICES[key] for key in (*reasons, status.get("state")) if key in NOTICES), None)


@app.post("/sign-up")
async def sign_up(request: Request, form: Form, session: Session = "") -> Response:
    # In production, verify an email address first, so that a bot cannot create thousands of keys.
    customer = customers.get(session) or Customer(form.get("company", ""))
    try:
        await call("POST", "", id=customer.id, plan="free")
    except RefusedError as error:
        if error.code != "customer_exists":
            raise
        status = await call("GET", f"/{customer.id}")
        if status["state"] == "ended":  # A suspended customer stays suspended.
            # Prepaid credit is paid for, but the cancelled subscription is not.
            plan = "credit" if status["plan"] == "credit" else "free"
            await call("PATCH", f"/{customer.id}", state="active", plan=plan)
            customer.key = ""
    customers[session := secrets.token_urlsafe()] = customer
    answer = RedirectResponse("/", 303)
    https = request.url.scheme == "https"
    answer.set_cookie("session", session, httponly=True, samesite="lax", secure=https)
    return answer


@app.get("/")
async def account(session: Session = "") -> Response:
    """Show the account page, with status 202 while the customer's key is being prepared."""
    customer = customers.get(session)
    if customer is None:
        return page()
    status = await refresh(customer)
    notice = find_notice(status)
    if status.get("state") == "ended":
        return page(notice=notice)
    code = 200 if customer.key or notice else 202
    return page(code, customer=customer, status=status, notice=notice)


@app.post("/ask")
async def ask(customer: SignedIn, form: Form) -> Response:
    question = {"role": "user", "content": form.get("question", "")}
    if not customer.key:
        return RedirectResponse("/", 303)
    answer = await openrouter.post(
        "/chat/completions",
        headers={"Authorization": f"Bearer {customer.key}"},
        # Set max_tokens, because OpenRouter rejects a request whose longest possible response
        # would cost more than the key's remaining limit.
        json={"model": "openrouter/auto", "messages": [question], "max_tokens": 1000},
    )
    status = await refresh(customer)
    if answer.status_code in (401, 402, 403):
        unknown = "Your key cannot spend right now. Please try again in a few minutes."
        return page(402, problem=find_notice(status) or unknown)
    said = answer.raise_for_status().json()["choices"][0]["message"]["content"]
    return page(customer=customer, question=question["content"], answer=said, status=status)


@app.post("/new-key")
async def new_key(customer: SignedIn, form: Form) -> Response:
    """Replace the key that the page showed, so that a second click does not replace the new key."""
    await call("POST", f"/{customer.id}/key/replace", key_hash=form.get("key", ""))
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
    await call("PATCH", f"/{customer.id}", plan="pro", next_plan=None)
    return RedirectResponse("/", 303)


@app.post("/buy")
async def buy_credit(customer: SignedIn, form: Form) -> Response:
    # In production, do this in your payment provider's webhook, with its id and amount. Here, the
    # id comes from the page, so that a second click counts once, like a redelivered event.
    payment = {"id": form.get("payment", ""), "amount_usd": 10}
    is_subscriber = (await call("GET", f"/{customer.id}"))["plan"] == "pro"
    terms = {"expires": "period_end"} if is_subscriber else {"expires": "never", "plan": "credit"}
    await call("POST", f"/{customer.id}/credits", **payment, **terms)
    return RedirectResponse("/", 303)


@app.post("/cancel")
async def cancel(customer: SignedIn) -> Response:
    status = await call("GET", f"/{customer.id}")
    if status["plan"] == "pro":  # paid until the end of the month, when its limit resets
        downgrade = {"plan": "free", "at": status["resets_at"]}
        await call("PATCH", f"/{customer.id}", next_plan=downgrade)
    return RedirectResponse("/", 303)
