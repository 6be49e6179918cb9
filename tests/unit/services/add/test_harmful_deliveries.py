"""Which pushes and restarts `add` refuses, and that it accepts those which work."""

import inspect
import os
import re
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.config.editor import ShellHook
from rotator.engine.actions.hooks import run_hook
from rotator.services.common.errors import ChangeRefusedError
from rotator.services.hook_analysis.harmful_deliveries import require_safe_commands
from rotator.services.hook_analysis.shell_analysis import analyze_shell_command

SET = "gh secret set KEY"
PUT = "aws secretsmanager put-secret-value --secret-id a --secret-string file:///dev/stdin"
HELM = "helm upgrade web ./chart --set-file key=/dev/stdin"
APPLY = (
    "kubectl create secret generic a --from-file=KEY=/dev/stdin --dry-run=client | kubectl apply"
)


def refusal(command, *, file=None, **environ):
    """Return the first refusal of a push, or with `file` of a restart."""
    directory = str(file.parent if file else "/")
    path = environ.get("PATH", os.defpath)
    hooks = [ShellHook("ci", "cat > a", "/", path)]
    hooks.append(ShellHook("ci", command, directory, path, file and str(file)))
    try:
        require_safe_commands(hooks, environ, has_store_file=True)
    except ChangeRefusedError as error:
        return error.problems[0]
    return ""


@pytest.mark.parametrize(
    "command",
    [
        f"{SET} && {SET} --app=dependabot",
        f"{SET} | tee log; npx wrangler secret put KEY",
        f"{SET} || {SET}",
        f"{PUT}\nvault kv patch secret/a KEY=-",
        'fly secrets set KEY="$(cat)" && heroku config:set KEY="`cat`"',
        f"cat > copy && cat | {SET}",
        f"key=$(cat); {SET}",
        f"read -r key; {SET} < /dev/stdin",
        f"for repo in web api; do {SET} -R acme/$repo; done",
        f"for repo in web api\ndo\n  ({SET} -R $repo) done",
        f"until {SET}; do sleep 1; done",
        f'{SET} -R "$HOME" && vercel env update KEY production',
        "doppler secrets set KEY -c dev; doppler secrets set KEY -c prd",
        f"if {SET}; then {SET}; fi",
        f"if a; then b; elif c; then {SET}; {SET}; fi",
        f"{{ {SET}; }} > log 2>&1; {SET}",
        "ssh web1 'cat > key' && ssh web2 'cat > key'",
        f"/usr/bin/{SET}; sudo -u deploy /usr/bin/{SET}",
        "npx --yes wrangler@4 secret put KEY; ./node_modules/.bin/wrangler pages secret put KEY",
        "npm exec -- wrangler secret put KEY; npx vercel@latest env add KEY",
        f"doppler run -- {SET}; gh -R acme/web secret set KEY",
    ],
)
def test_a_push_that_reads_the_key_twice_is_refused(command):
    assert "reads the key twice" in refusal(command)


@pytest.mark.parametrize(
    ("command", "reads"),
    [
        (SET, 1),
        (PUT, 1),
        (APPLY, 1),
        ('fly secrets set KEY="$(cat)"', 1),
        (f"{SET} && gh workflow run deploy && cat log", 1),
        (f"{SET} && gh variable set ROTATED --body yes && fly secrets set ROTATED=yes", 1),
        (f"{SET} && doppler secrets set ROTATED yes && echo secret set again", 1),
        (f'key=$(cat); printf %s "$key" | {SET} && printf %s "$key" |\n {SET} -a dependabot', 1),
        (f'key=$(cat); {SET} \\\n -b "$key"; vercel env add KEY <<< "$key"', 1),
        (f"cat > copy; {SET} < copy; gcloud secrets versions add a --data-file=copy", 1),
        ('v=$(cat); for c in dev prd; do doppler secrets set KEY "$v" -c "$c"; done', 1),
        (f'read -r k; printf %s "$k" | (cd a && {SET})', 1),
        (f'k=$(cat); for r in a b; do printf %s "$k" | {SET} -R "$r"; done', 1),
        (f'while read -r k || [ -n "$k" ]; do echo "$k" | {SET}; done', 1),
        (f'k=$(cat); while read -r r; do {SET} -R "$r" -b "$k"; done < repositories', 1),
        (f"if test -d .git; then {SET}; elif a; then {SET}; else {SET} -R acme/web; fi", 1),
        (f'{SET} && notify "ran {SET}; {SET}" # {SET}; {SET}', 1),
        (f"{SET}; for role in read write; do grant $role; done", 1),
        ('az containerapp secret set -n shop --secrets "openrouter-key=$(cat)"', 1),
        ('npx convex env set KEY -- "$(cat)"', 1),
        ('doppler secrets set KEY -- "$(cat)"', 1),
        ('doppler run -- az containerapp secret set --secrets "openrouter-key=$(cat)"', 1),
        ("./first && ./second", 0),
        (f"case $HOME in /*) {SET};; *) {SET};; esac", 0),
        (f'put() {{ {SET}; }}; k=$(cat); echo "$k" | put', 0),
        ("k=$(cat); curl -f -d @- example.org <<END\n$k\nEND", 0),
        ("cat; cat 'unbalanced", 0),
    ],
)
def test_a_push_that_is_not_known_to_read_the_key_twice_is_accepted(command, reads):
    assert not refusal(command)
    assert analyze_shell_command(command).reads == reads


@pytest.mark.parametrize(
    "command",
    [
        'ssh web1 "echo $(cat) > key"',
        'sh -c "./store `cat`"',
        f'{SET} --body "$(cat /dev/stdin)"',
        'sh -c "echo $(' * 8 + "cat" + ')"' * 8,
    ],
)
def test_a_substitution_counts_only_in_the_shell_that_expands_it(command):
    assert not refusal(command)
    assert analyze_shell_command(command).reads == 1


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("fly secrets set KEY=$KEY", "KEY"),
        ('fly secrets set KEY="Bearer ${KEY}"', "KEY"),
        ('KEY="$KEY" ./push', "KEY"),
        (f'{SET} -R "it\'s $(basename "$REPO")"', "REPO"),
        (f"{SET} -R `basename ${{REPO%.git}}`", "REPO"),
        ("./push $ROTATOR_API_KEY", "ROTATOR_API_KEY"),
        (f'{SET} --body "$1"', "$1"),
        (f'cat > /dev/null; {SET} --body "${{1}}"', "$1"),
        (f'{SET} --body "$*"', "$*"),
    ],
)
def test_a_push_that_expands_a_variable_which_nothing_sets_is_refused(command, name):
    assert f"hooks do not get {name}," in refusal(command)
    assert f"hooks do not get {name}," in refusal(command, **{name: "only in this shell"})


@pytest.mark.parametrize(
    "command",
    [
        f"awk '{{print $NF}}' | {SET} -R \"${{OWNER:-acme}}/$ROTATOR_TARGET\"",
        'jq -R ". as \\$key | $HOME" > "$PWD/$$.$((count + 1))"',
        f'set -a; . ~/deploy.env; {SET} -R "$REPO"',
        f'eval "$(direnv export bash)"; {SET} -R "$REPO"',
        f'export REPO=a; : "${{ENV:=prod}}"; {SET} -R "$REPO" -e "$ENV"',
        "sh -c 'echo $INNER'",
        f'REPO=a/b; {SET} -R "$REPO"',
        f"KEY=$(cat) sh -c '{SET} --body \"$KEY\"'",
        "OWNER=a REPO=$OWNER/b ./push",
        f'set -- "$(cat)"; {SET} --body "$1"',
        './push "$@" "${1:-prod}" "$0"',
    ],
)
def test_a_push_whose_variables_are_set_quoted_or_optional_is_accepted(command):
    assert analyze_shell_command(command).commands
    assert not refusal(command)


@pytest.mark.parametrize(
    ("assignment", "command"),
    [
        ("KEY=$(cat)", f'{SET} --body "$KEY"'),
        ("REPO=a/b", f"{SET} -R $REPO"),
        ("REPO=a/b", f"./login && {SET} -R $REPO"),
    ],
)
def test_an_assignment_before_a_program_does_not_set_the_shells_variable(assignment, command):
    name = assignment.partition("=")[0]
    assert f"`export {name}=VALUE; COMMAND`" in refusal(f"{assignment} {command}")
    assert refusal(f"env {assignment} {command}")
    assert not refusal(f"export {assignment}; {command}")


def test_only_a_push_that_does_not_read_the_key_is_told_how_to():
    assert "$(cat)" in refusal(f"{SET} --body $KEY")
    assert "$(cat)" not in refusal(f"{SET} -R $REPO")


@pytest.mark.parametrize(
    "command",
    [
        'while read k; do echo "$k" > f; done',
        'while IFS= read -r k\ndo echo "$k" > f; done',
        'if read -r k; then echo "$k" > f; fi',
        f'read -r key && printf %s "$key" | {SET}',
        f'cd app && {{ read -r key || exit 1; {SET} -b "$key"; }}',
        f'set -eu; read -r key; {SET} -b "$key"',
        "ssh web1 'read k && echo $k > f'",
    ],
)
def test_a_push_that_needs_a_newline_after_the_key_is_refused(command):
    assert "no final newline" in refusal(command)
    assert "`key=$(cat)`" in refusal(command)


@pytest.mark.parametrize(
    "command",
    [
        f"ssh web1 true && {SET}",
        f'old=$(ssh web1 hostname); {SET} -b "$(cat)"',
        f"if ssh -p 22 web1 true; then {SET}; fi",
        "ssh web1 'mkdir -p app' && ssh web1 'cat > app/key'",
        f"bash -c 'ssh web1 true; {SET}'",
    ],
)
def test_a_push_in_which_ssh_consumes_the_key_before_its_reader_is_refused(command):
    assert "`ssh -n`" in refusal(command)


@pytest.mark.parametrize(
    "command",
    [
        f'{SET} --body "$ROTATOR_KEY"',
        f'cat > /dev/null; {SET} --body "$ROTATOR_KEY"',
        f'cd app && printf %s "${{ROTATOR_KEY}}" | {SET}',
        "heroku config:set KEY=$ROTATOR_KEY",
        'key=$ROTATOR_KEY; echo "$key" > f',
    ],
)
def test_a_push_that_sends_the_hash_instead_of_the_key_is_refused(command):
    assert "the key's hash" in refusal(command)


@pytest.mark.parametrize(
    "command",
    [
        f"ssh -n web1 true && ssh web2 true < /dev/null && echo | ssh web3 cat && {SET}",
        f"ssh -fN -L 1:a:1 web1; ssh -o StdinNull=yes web1 true; ssh web1 true & {SET}",
        f"{SET} && ssh web1 'systemctl restart app' && ssh web2 true",
        f'key=$(cat); ssh web1 true && printf %s "$key" | {SET}',
        f"if a; then ssh web1 ./store; elif b; then {SET}; else {SET}; fi",
        "ssh web1 'cat > key'",
        'k=$(cat); echo "$k" | while read -r line; do ./store "$line"; done',
        f"while read -r host; do ssh $host true; done < hosts; {SET}",
        f'read -r repo < name && {SET} -R "$repo"',
        f'set -e; read -r key || true; {SET} -b "$key"',
        f'{SET} && echo "$ROTATOR_KEY" >> log',
        './push "$ROTATOR_KEY"',
        f'cat > /dev/null; {SET} -f "$ROTATOR_FILE"; echo "$ROTATOR_KEY"',
        f"cat > /dev/null; {SET} -f /srv/store/ci.env",
    ],
)
def test_a_push_that_gets_the_key_despite_ssh_read_or_the_hash_is_accepted(command):
    assert analyze_shell_command(command).commands
    assert not refusal(command)


@pytest.mark.parametrize(("shell", "is_refused"), [("dash", True), ("bash", False)])
def test_source_is_refused_only_if_sh_lacks_it(tmp_path, shell, is_refused):
    (tmp_path / shell).touch(0o755)
    (tmp_path / "sh").symlink_to(shell)
    command = f"source ~/deploy.env; {SET} -R $REPO"
    assert ("`. ./FILE`" in refusal(command, PATH=str(tmp_path))) is is_refused
    assert not refusal(f"bash -c '{command}'", PATH=str(tmp_path))


def test_a_push_may_expand_each_variable_that_a_hook_gets():
    facts = re.findall(r'^ {8}"(\w+)":', inspect.getsource(run_hook), re.MULTILINE)
    assert facts
    assert not refusal(" ".join(f"$ROTATOR_{fact.upper()}" for fact in (*facts, "file")))


@pytest.mark.parametrize(
    ("command", "environ"),
    [
        (PUT, {"AWS_PROFILE": "my prod", "AWS_REGION": "eu-west-1"}),
        (f"{PUT} --profile prod", {"AWS_DEFAULT_REGION": "eu-west-1"}),
        (f'old="$(/usr/bin/aws get)"; {PUT} --profile prod', {"AWS_PROFILE": "prod"}),
        (f"{APPLY} --context prod", {"KUBECONFIG": "/srv/prod"}),
        (SET, {"GH_REPO": "acme/web"}),
    ],
)
def test_a_push_whose_destination_the_shell_chooses_is_refused_with_one_that_works(
    command, environ
):
    (advised,) = shlex.split(refusal(command, **environ).partition("use --push ")[2])
    assert advised.endswith(f"; {command}")
    assert shlex.split(advised.partition(";")[0])[1:] == [*map("=".join, environ.items())]
    assert not refusal(advised, **environ)


def test_a_credential_that_chooses_the_account_is_not_shown():
    message = refusal(PUT, AWS_ACCESS_KEY_ID="hunter2")
    assert "--profile" in message
    assert "hunter2" not in message


@pytest.mark.parametrize(
    "command",
    [
        f"{PUT} --profile=prod",
        f"AWS_PROFILE=prod {PUT}",
        f"set -a; . ~/deploy.env; {PUT}",
        f"{APPLY} --kubeconfig /srv/prod",
        f"ssh host {PUT}",
        f"{SET} && echo aws kubectl",
        "./push",
    ],
)
def test_a_push_that_does_not_depend_on_the_shell_is_accepted(command):
    names = ("AWS_PROFILE", "KUBECONFIG", "AWS_PAGER", "GITHUB_TOKEN", "HTTPS_PROXY")
    assert not refusal(command, **dict.fromkeys(names, "set"), AWS_REGION="")


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        ("curl -sS -X PUT -d @- example.org", True),
        ('reply="$(/usr/bin/curl --fail-early -d @- example.org)"', True),
        ("k=$(cat); curl -d @- example.org <<END\n$k\nEND", True),
        ("curl -w '%{http_code}' -d @- example.org", True),
        ("curl -f example.org/login && curl -d @- example.org", True),
        ("curl -f -d @- example.org | jq .", True),
        ("curl -f -d @- example.org; echo done", True),
        ("curl -f -d @- example.org || true", True),
        ("curl -sSfL -d @- example.org", False),
        ("curl -f -d @- example.org | jq -e .ok", False),
        ("curl -f -d @- example.org && echo done", False),
        ("set -e; curl -f -d @- example.org; echo done", False),
        ("jq -R '{key: .}' | curl -f -d @- example.org", False),
        ('curl -f -d "$(cat | jq -R .)" example.org', False),
        ("curl -f -d @- example.org || exit 1; curl -f example.org/notify || true", False),
        ("curl --fail-with-body -d @- example.org", False),
        ("curl -w '%{http_code}' -d @- example.org | grep -q 200", False),
        (f"{SET} && echo curl", False),
    ],
)
def test_curl_must_report_a_rejection_in_a_push_but_not_in_a_restart(tmp_path, command, is_refused):
    assert ("`curl --fail`" in refusal(command)) is is_refused
    assert not refusal(command, file=tmp_path / ".env")


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        (APPLY, True),
        ("kubectl --context a rollout restart deploy/a && kubectl rollout restart deploy/b", True),
        (f"{APPLY} --kubeconfig ~/.kube/config", True),
        (f"{APPLY} --kubeconfig=~/several", True),
        (f'export KUBECONFIG="$HOME/several"; {APPLY}', True),
        (f". ~/other.env; {APPLY}", True),
        (f"{APPLY} --context=prod", False),
        (f"{APPLY} --kubeconfig ~/single", False),
        (f"export KUBECONFIG=~/single; {APPLY}", False),
        (f". ~/cluster.env; {APPLY}", False),
        (f"kubectl config use-context prod && {APPLY}", False),
        ("kubectl kustomize . | kubectl --context prod apply -f -", False),
        ("ssh web1 sh <<END\nkubectl rollout restart deploy/a\nEND", False),
    ],
)
def test_kubectl_may_not_rely_on_a_context_that_can_be_switched(
    tmp_path, monkeypatch, command, is_refused
):
    monkeypatch.setenv("HOME", home := str(tmp_path))
    assert not refusal(command, HOME=home)  # as in a pod
    (tmp_path / ".kube").mkdir()
    for name, count in {".kube/config": 1, "single": 1, "several": 2}.items():
        contexts = "- context: {}\n" * count
        (tmp_path / name).write_text(f'contexts:\n{contexts}current-context: "prod"\n')
    (tmp_path / "cluster.env").write_text("export KUBECONFIG=~/single\n")
    for file in (None, tmp_path / ".env"):
        assert ("`--context prod`" in refusal(command, file=file, HOME=home)) is is_refused


@pytest.mark.parametrize(
    ("command", "is_refused"),
    [
        (HELM, True),
        ("helm -n web install web ./chart", True),
        (f"kubectl --context prod get pods && {HELM}", True),
        (f"{HELM} --kube-context prod", False),
        (f"helm repo update && {HELM} --kube-context=prod", False),
        (f"HELM_KUBECONTEXT=prod {HELM}", False),
        (f". ~/cluster.env; {HELM}", False),
        ("helm template web ./chart", False),
    ],
)
def test_helm_may_not_rely_on_a_context_that_can_be_switched(
    tmp_path, monkeypatch, command, is_refused
):
    monkeypatch.setenv("HOME", home := str(tmp_path))
    assert not refusal(command, HOME=home)  # as in a pod
    (tmp_path / ".kube").mkdir()
    (tmp_path / ".kube/config").write_text("current-context: prod\n")
    (tmp_path / "cluster.env").write_text("export HELM_KUBECONTEXT=prod\n")
    for file in (None, tmp_path / ".env"):
        assert ("`--kube-context prod`" in refusal(command, file=file, HOME=home)) is is_refused


def test_helm_may_not_rely_on_the_context_in_the_operators_shell():
    assert "export HELM_KUBECONTEXT=prod;" in refusal(HELM, HELM_KUBECONTEXT="prod")
    assert not refusal(f"{HELM} --kube-context prod", HELM_KUBECONTEXT="prod")


def test_the_named_context_is_that_of_the_shells_kubeconfig(tmp_path):
    (tmp_path / "own").write_text("- context:\n- context:\ncurrent-context: own\n")
    hook = ShellHook("ci", APPLY, "/", os.defpath)
    with pytest.raises(ChangeRefusedError, match=r"(?s)export KUBECONFIG=.*`--context own`"):
        require_safe_commands([hook], {"KUBECONFIG": f"{tmp_path}/own"}, has_store_file=True)


@pytest.mark.parametrize(
    ("command", "stays"),
    [
        ("docker compose up --force-recreate", True),
        ("cd app && sudo docker-compose -f a.yml up >log 2>&1", True),
        ("docker compose up -d; docker compose logs -f", True),
        ("docker run --restart always --env-file .env app", True),
        ("pkill app\nnohup .venv/bin/python3 bot.py", True),
        ("docker run -v $(pwd):/app app", True),
        ("A=1 npm run start", True),
        ("uvicorn app:app --reload", True),
        ("uv run bot.py", True),
        ("poetry run uvicorn main:app", True),
        ("python3 -m bot", True),
        ("uv run restart.py", False),
        ("uv run main.py restart", False),
        ("docker compose up -Vd", False),
        ("docker compose up --wait && docker compose -f a.yml logs", False),
        ("docker compose up migrate && docker compose up -d", False),
        ("docker compose run --rm app dbmate up", False),
        ("docker compose exec app goose up", False),
        ("docker run -itd app", False),
        ("docker run -u $(id -u):$(id -g) -v $(pwd):/app -d app", False),
        ("(npm start; echo ended) >log 2>&1 &", False),
        ("npm run start:background", False),
        ("sh -c 'npm start'", False),
        ("pm2 start 'npm start'", False),
        ("gunicorn --daemon app:app", False),
        ("python3 restart.py", False),
        ("python3 main.py restart", False),
        ("echo 'unbalanced", False),
    ],
)
def test_a_restart_that_stays_in_the_foreground_is_refused(tmp_path, command, stays):
    assert ("foreground" in refusal(command, file=tmp_path / ".env")) is stays


@pytest.mark.parametrize("logs", ["pm2 logs", "docker compose logs -f", "journalctl -f"])
def test_following_a_log_is_not_sent_to_the_background_with_the_restart(tmp_path, logs):
    assert "remove the command that" in refusal(f"./restart && {logs}", file=tmp_path / ".env")


def test_a_push_may_run_a_script_with_a_servers_name_but_not_an_attached_stack():
    assert not refusal("python3 main.py")
    assert "add -d" in refusal("cat > key && docker compose up")


COMPOSE = """services:
  app:  # ${IN_COMMENT}
    image: app:${TAG:-latest}${SUFFIX:-}
    command: echo $$ESCAPED $HOME
    environment:
      - PASSED
      - A=${PASSWORD} $UNSET ${SAME} ${EXPANDED} ${OVERRIDDEN} ${API_KEY}
"""


@pytest.mark.parametrize(
    ("command", "names"),
    [
        ("docker compose up -d", ["OVERRIDDEN", "PASSED", "PASSWORD", "TAG"]),
        ("TAG=2 docker-compose up -d; . ./later", ["OVERRIDDEN", "PASSED", "PASSWORD"]),
        ("cd other && docker compose --file=stack.yml up -d", ["TAG"]),
        ("set -a; . ~/deploy.env; docker compose up -d", []),
        ("export $(xargs < prod.env) && docker compose up -d", []),
        ("env $(cat prod.env) docker compose up -d", []),
        ("export TAG=$(git describe); docker compose up -d", ["OVERRIDDEN", "PASSED", "PASSWORD"]),
        ("ssh host docker compose up -d", []),
        ("docker compose kill -s HUP", []),
    ],
)
def test_a_restart_in_which_compose_would_lose_variables_is_refused(tmp_path, command, names):
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / ".env").write_text(
        "SAME=hunter2\nEXPANDED=${SAME}\nOVERRIDDEN=1\nAPI_KEY=sk-or-1\n"
    )
    (tmp_path / "other").mkdir()
    (tmp_path / "other/stack.yml").write_text("name: $TAG")
    exported = {*re.findall("[A-Z_]{3,}", COMPOSE)} - {"UNSET", "SUFFIX", "HOME"}
    message = refusal(command, file=tmp_path / ".env", **dict.fromkeys(exported, "hunter2"))
    listed = message.partition(" takes ")[2].partition(" from the shell")[0]
    assert listed.replace(" and ", " ").replace(",", "").split() == names
    assert "hunter2" not in message


def test_a_restart_may_export_the_variables_of_a_file(tmp_path):
    file = tmp_path / ".env"
    restart = "docker run -d -e KEY=$KEY app"
    assert not refusal(f"export $(grep -v '^#' .env | xargs) && {restart}", file=file)
    assert "do not get KEY" in refusal(f"env $(cat .env) {restart}", file=file)


def test_the_rules_about_standard_input_do_not_apply_to_a_restart(tmp_path):
    file = tmp_path / ".env"
    assert not refusal(f'ssh a true; {SET} -f .env; cat; cat; echo "$ROTATOR_KEY"', file=file)
    assert "$(cat)" not in refusal("docker run -d -e KEY=$KEY app", file=file) != ""


PARTS = [
    *"\"'`\\$(){}<>|&;#!= \n\r",
    "cat",
    "if ",
    "then ",
    "fi",
    "for a in ",
    "do ",
    "done",
    "sh ",
]


@given(st.lists(st.sampled_from(PARTS)).map("".join))
def test_the_analysis_of_any_text_ends_without_an_error(script):
    assert analyze_shell_command(script).reads >= 0


def test_a_deeply_nested_command_is_accepted():
    assert not refusal("(" * 5000 + "cat" + ")" * 5000)
