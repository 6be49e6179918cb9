"""The forms in which a Compose project takes a variable from the shell."""

import pytest

from rotator.services.hook_analysis.compose_variables import list_lost_variables, read_compose_files


def service(line: str, name: str = "app") -> str:
    return f"services:\n  {name}:\n    image: app\n    {line}\n"


INCLUDE = "include:\n- db/stack.yml\n"
DATABASE = service("user: $VALUE", "db")

USING_THE_SHELL = [
    (service("environment: [A=1, VALUE]"), {}),
    (service("environment: {VALUE: , A: b}"), {}),
    (service("environment:\n      VALUE: null"), {}),
    (service('environment:\n      "VALUE": ~  # from the shell'), {}),
    (service('command: "echo #1 ${VALUE}"'), {}),
    (service("user: $A"), {".env": "A=x${VALUE}"}),
    (service("env_file: [app.env]"), {"app.env": "VALUE\n"}),
    (service("env_file:\n\n      - path: app.env"), {"app.env": 'A="$VALUE"'}),
    (service("extends: {file: db/stack.yml, service: db}"), {"db/stack.yml": DATABASE}),
    (INCLUDE, {"db/stack.yml": "include: [more.yml]", "db/more.yml": DATABASE}),
    (service("secrets: [token]") + "secrets:\n  token:\n    environment: VALUE\n", {}),
]
INDEPENDENT = [
    (service("user: $VALUE"), {".env": "\ufeffVALUE=shell"}),
    (service("environment: {VALUE: fixed}  # it's not $VALUE"), {}),
    (service("command: echo $${VALUE}"), {}),
    (service("env_file: app.env"), {"app.env": "A='$VALUE'\nPASSWORD=a$ecret\n# $VALUE"}),
    (service("env_file: []\n    volumes: [./app.yml]"), {"app.yml": "key: $VALUE"}),
    (INCLUDE, {"db/stack.yml": DATABASE, "db/.env": "VALUE=shell"}),
    (INCLUDE, {"db/stack.yml": "include: [../compose.yaml]"}),
]


@pytest.mark.parametrize("project", USING_THE_SHELL + INDEPENDENT)
def test_a_variable_is_reported_only_if_the_project_takes_it_from_the_shell(tmp_path, project):
    compose, others = project
    (tmp_path / "db").mkdir()
    for name, text in {"compose.yaml": compose, **others}.items():
        (tmp_path / name).write_text(text)
    texts = read_compose_files([tmp_path / "compose.yaml"])
    lost = list_lost_variables(texts, [tmp_path / ".env"], {"VALUE": "shell"}, ())
    assert lost == (["VALUE"] if project in USING_THE_SHELL else [])
