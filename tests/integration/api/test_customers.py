"""A backend creates, reads and changes customers through the API."""

from rotator.core.target import CustomerRef
from rotator.sandbox.faults import FaultKind
from tests.integration.api.backend import API, SHOP, UNPLANNED, on_both_stores, together
from tests.support.scenarios.customers import patch
from tests.support.stand import eventually


@on_both_stores
def test_each_response_shows_the_effect_of_its_request(api):
    created = api.create("acme", plan="free")
    assert created.pick("state", "plan", "limit_usd", "spent_usd") == (201, "active", "free", 5, 0)
    first = api.issued("acme")["hash"]
    assert created["key_hash"] == first
    api.spend("acme", 5)
    assert api.patch("acme", plan="pro").pick("limit_usd", "spent_usd", "problem") == (
        200,
        50,
        5,
        None,
    )
    assert api.issued("acme")["limit"] == 50
    assert api.create("acme", plan="free").refusal == (409, "customer_exists")
    assert api.patch("acme", state="suspended").pick("state", "problem") == (200, "suspended", None)
    assert api.stand.issued()[first]["disabled"]
    assert api.get("acme/key").refusal == (409, "no_key")
    assert api.patch("acme", state="active").pick("plan", "key_hash") == (200, "pro", first)
    assert not api.issued("acme")["disabled"]
    assert api.patch("acme", state="ended").pick("state", "problem") == (200, "ended", None)
    assert api.stand.issued()[first]["disabled"]
    changes = [event["detail"] for event in api.stand.events() if event.get("by") == "api"]
    assert changes[:2] == ["state=active plan=free", "plan=pro"]
    api.command("audit", "verify")


def test_a_change_never_creates_a_customer(api):
    answers = (
        api.patch("eve", plan="pro"),
        api.pay("eve", "1", 5),
        api.get("eve"),
        api.get("eve/key"),
    )
    assert {answer.refusal for answer in answers} == {(404, "unknown_customer")}
    assert api.listed() == {}


def test_an_id_that_could_be_confused_is_refused_also_in_the_same_write_or_another_list(start):
    api = start(SHOP.replace('"secret/customers"', '["secret/earlier", "secret/customers"]'))
    api.stand.sandbox.vault.write("earlier", {"old": {}, "invalid": {"plan": "gold"}})
    assert api.create("old").refusal == api.create("invalid").refusal == (409, "customer_exists")
    for name in "OLD", "a/b", "", api.stand.make_key():
        assert api.create(name).refusal == (422, "invalid_id")
    assert sorted(answer.status for answer in together(api.create, ["a", "A", "07", "7"])) == [
        201,
        201,
        422,
        422,
    ]
    assert api.patch("old", plan="pro").status == 200
    assert api.listed("earlier")["old"] == {"plan": "pro"}


def test_the_pages_have_every_customer_once_in_the_order_of_the_ids(start):
    api = start(UNPLANNED)
    names = ["m", "a+b@example.com", "10", "9"]
    together(lambda name: api.create(name, limit_usd=7), names)
    assert api.patch("a%2Bb%40example.com", limit_usd=9).pick("limit_usd") == (200, 9)
    first = api.get("?limit=2")
    second = api.get(f"?limit=2&after={first['data'][-1]['id']}")
    assert [row["id"] for row in first["data"] + second["data"]] == sorted(names)
    assert (first["has_more"], second["has_more"]) == (True, False)
    assert second["data"][1] == api.get("m")


def test_the_state_the_end_and_the_next_plan_do_not_affect_each_other(api):
    api.create("acme", plan="pro")
    end, change = api.midnight(20), {"plan": "free", "at": api.midnight(9)}
    api.patch("acme", state="suspended")
    afternoon = api.midnight(19).replace("T00", "T15")
    assert api.patch("acme", ends_at=afternoon, next_plan=change).pick("state", "ends_at") == (
        200,
        "suspended",
        end,
    )
    resumed = api.patch("acme", state="active", plan="pro")
    assert resumed.pick("state", "ends_at", "next_plan") == (200, "active", end, change)
    assert api.patch("acme", ends_at=None).pick("ends_at", "next_plan") == (200, None, change)
    assert api.patch("acme", next_plan=None).pick("plan", "next_plan") == (200, "pro", None)
    assert api.patch("acme", ends_at=api.midnight(0)).pick("state", "ends_at") == (
        200,
        "ended",
        None,
    )
    assert api.patch("acme", ends_at="1970-01-21T00:00:00Z").refusal == (400, "invalid_request")


def test_an_operators_scheduled_suspension_survives_until_the_end(api):
    api.create("acme")
    day, end = api.midnight(5)[:10], api.midnight(9)
    api.command("customer", "suspend", "acme", "--from", day)
    api.patch("acme", state="active", ends_at=end)
    assert (
        api.listed()["acme"]["state"]
        == f"active until {day} then suspended until {end[:10]} then ended"
    )
    api.patch("acme", ends_at=api.midnight(2))
    assert api.listed()["acme"]["state"] == f"active until {api.midnight(2)[:10]} then ended"
    api.patch("acme", state="ended")
    assert api.listed()["acme"]["state"] == "ended"


def test_a_key_is_replaced_once_and_a_late_repetition_cancels_no_other_report(api):
    hashes = [api.create("acme", plan="pro")["key_hash"]]
    assert api.replace_key("acme", "0" * 64).refusal == (404, "unknown_key")
    for _ in range(3):
        replaced = api.replace_key("acme", hashes[-1])
        assert replaced.pick("problem") == (200, None)
        assert api.replace_key("acme", hashes[-1]).pick("key_hash") == (200, replaced["key_hash"])
        hashes.append(replaced["key_hash"])
    assert [api.stand.issued()[key]["disabled"] for key in hashes] == [True, True, True, False]
    deferred = {"reason": "replacement_deferred", "needs_operator": False}
    assert api.replace_key("acme", hashes[3]).pick("pending") == (202, deferred)
    assert api.replace_key("acme", hashes[0]).pick("pending") == (202, deferred)


def test_a_change_that_openrouter_refuses_is_pending_in_every_view(api, monkeypatch):
    monkeypatch.setattr("rotator.daemon.customer_wakeup._MAX_AWAITED_PAUSE_SECONDS", 0.3)
    api.create("acme", plan="free")
    api.fail(api="openrouter", method="PATCH", status=400)
    pending = {"reason": "being_changed", "needs_operator": False}
    assert api.patch("acme", plan="pro").pick("pending") == (202, pending)
    assert api.get("acme")["pending"] == api.get("")["data"][0]["pending"] == pending


def test_a_change_that_only_an_operator_can_unblock_says_so(api, monkeypatch):
    monkeypatch.setattr("rotator.daemon.customer_wakeup._MAX_AWAITED_PAUSE_SECONDS", 0.3)
    api.create("acme", plan="free")
    api.stand.sandbox.vault.write("rotator/targets/customers/acme", {"schema": 99})
    assert api.patch("acme", state="suspended")["pending"] == {
        "reason": "being_disabled",
        "needs_operator": True,
    }
    assert api.refund("acme", "re_1", 1).refusal == (409, "needs_operator")


def test_a_write_that_the_daemon_cannot_read_back_is_not_reported_as_in_effect(api, monkeypatch):
    api.create("acme", plan="free")
    monkeypatch.setattr(api.daemon.customer_wakeup, "request", lambda *_: False)  # as in an outage
    assert api.patch("acme", plan="pro")["pending"]["reason"] == "being_changed"
    assert api.create("beta").pick("state", "limit_usd") == (202, None, None)


def test_a_customer_whose_list_cannot_be_read_is_not_called_unknown(api):
    api.create("acme")
    api.fail(api="vault", path="*/customers", status=403)
    assert api.get("beta").refusal == api.patch("acme", plan="pro").refusal == (503, "unavailable")
    assert api.get("acme").status == 200


def test_an_invalid_entry_blocks_a_payment_but_not_a_suspension_or_its_correction(api):
    api.create("acme", plan="pro")
    patch(api.stand, acme={"plan": "gold", "email": "kept"})
    assert api.pay("acme", "pi_1", 5).refusal == (409, "needs_operator")
    refused = {"reason": "entry_refused", "needs_operator": True}
    assert api.patch("acme", state="suspended").pick("state", "pending") == (
        202,
        "suspended",
        refused,
    )
    assert api.patch("acme", plan="free").status == 200
    assert api.listed()["acme"] == {"plan": "free", "state": "suspended", "email": "kept"}


def _send_as_one_batch(api, work, names):
    """Keep the writer busy until all requests are in its queue."""
    writer = api.daemon.customer_writer
    job, writer._job = writer._job, type("Idle", (), {"start": lambda _: None})()

    def release():
        eventually(lambda: writer._queue.qsize() == len(names), "all requests are queued")
        writer._job = job
        job.start()

    return together(lambda name: work(name) if name else release(), [*names, None])[:-1]


def test_simultaneous_requests_share_a_write(api):
    version = api.stand.sandbox.vault.read("customers")["metadata"]["version"]
    assert {answer.status for answer in _send_as_one_batch(api, api.create, "abcde")} == {201}
    assert api.stand.sandbox.vault.read("customers")["metadata"]["version"] == version + 1


def test_simultaneous_resumes_are_not_taken_for_an_outdated_list(api):
    together(api.create, "abc")
    for name in "abc":
        api.patch(name, state="suspended")
    answers = _send_as_one_batch(api, lambda name: api.patch(name, state="active"), "abc")
    assert [answer.pick("state") for answer in answers] == [(200, "active")] * 3


def test_ten_simultaneous_suspensions_apply_and_the_eleventh_needs_an_operator(api):
    names = [f"c{number}" for number in range(24)]
    together(api.create, names)
    answers = _send_as_one_batch(api, lambda name: api.patch(name, state="suspended"), names[:10])
    assert {answer.pick("state") for answer in answers} == {(200, "suspended")}
    deferred = {"reason": "stop_deferred", "needs_operator": True}
    assert api.patch("c10", state="suspended").pick("state", "pending") == (202, "active", deferred)
    assert api.patch("c10", ends_at=api.midnight(9))["pending"] == deferred
    api.command("release", "customers")
    assert api.get("c10").pick("state", "ends_at") == (200, "suspended", api.midnight(9))


def test_a_second_key_can_only_be_read(start):
    second = UNPLANNED.replace('"customers"', '"jobs"').replace("keys/", "job-keys/")
    api = start(SHOP + second, API.replace('"customers"', '"customers", "jobs"'))
    first = api.create("acme", plan="pro")["key_hash"]
    path = "/v1/groups/jobs/customers/acme"
    second_hash = api.get(f"{path}/key")["key_hash"]
    assert second_hash == api.get(path)["key_hash"] != first
    assert api.patch(path, state="ended").refusal == (400, "invalid_request")
    assert api.replace_key(path, second_hash).refusal == (400, "invalid_request")


def test_a_change_that_would_look_like_an_outdated_list_is_refused_instead_of_undone(start):
    api = start(SHOP.replace("max_limit", "max_ended = 3\nmax_limit"))
    together(lambda name: api.create(name, plan="credit"), "abcde")
    for name in "cde":
        api.pay(name, "pi_1", 10, "never")
        api.patch(name, state="ended")
    for name in "ab":
        api.pay(name, "pi_1", 10, "never")
    assert api.refund("a", "re_1", 10)["pending"]["reason"] == "stop_deferred"
    assert api.refund("b", "re_1", 10).refusal == (409, "needs_operator")
    api.command("release", "customers")
    assert [api.refund(name, "re_1", 10)["credit_usd"] for name in "ab"] == [0, 0]


def test_allowances_come_from_memory_once_the_store_hangs(api, monkeypatch):
    api.create("acme", plan="free")
    monkeypatch.setattr("rotator.daemon.customer_wakeup._MAX_SEARCH_SECONDS", 0)
    hang = api.fail(kind=FaultKind.LATENCY, path="*/metadata/customers", seconds=600)
    overdue = api.daemon.customer_wakeup.refresh(CustomerRef("customers", "acme"))
    eventually(lambda: api.stand.sandbox.faults.hits(hang), "the read hangs")
    assert api.daemon.customer_wakeup.refresh(CustomerRef("customers", "acme")).done()
    assert (api.allowance("acme")["limit"], overdue.done()) == (5, False)
    api.stand.sandbox.faults.clear()


@on_both_stores
def test_no_view_contradicts_a_command_that_has_succeeded(api):
    api.command("customer", "add", "acme", "--plan", "free")
    assert api.allowance("acme")["limit"] == 5
    api.command("customer", "set", "acme", "--plan", "pro")
    assert (api.allowance("acme")["plan"], api.allowance("acme")["limit"]) == ("pro", 50)
    api.command("customer", "refill", "acme")
    api.command("customer", "set", "acme", "--limit", "70", "--until", api.midnight(3)[:10])
    assert api.get("acme").pick("limit_usd") == (200, 70)
    api.command("rotate", "acme", "--compromised")
    assert api.allowance("acme")["key"] == api.issued("acme")["hash"]
    api.command("customer", "add", "beta")
    assert [row["id"] for row in api.get("")["data"]] == ["acme", "beta"]
