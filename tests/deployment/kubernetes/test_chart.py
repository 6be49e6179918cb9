"""The rendered Helm chart is valid, hardened, and consistent with the rest of the project."""

import json
import os
import re
import shutil
import subprocess
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from rotator.config import load
from rotator.sandbox.server import Sandbox
from tests.deployment.commands import run_program
from tests.deployment.site import CUSTOMER_GROUP
from tests.support.docs.guides import blocks, prepend_to_path, run_quickstart
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

CHART = ROOT / "deploy/helm"
OPERATOR_KINDS = ("ServiceMonitor", "PrometheusRule")
VERSIONS = ("1.27", "1.30", "1.34", "1.37")
VARIANTS = {
    "plain": (),
    "job": ("schedule=*/15 * * * *",),
    "secret": ("secret=rotator-secrets",),
    "operator": ("serviceMonitor.enabled=true", "prometheusRule.enabled=true"),
    "backend": ("backendNamespaces={shop}", "networkPolicy.vault.namespace=vault"),
    "without a policy": ("networkPolicy.enabled=false",),
}

Helm = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The configuration that the guide derives from the quickstart's."""
    folder, vault = tmp_path_factory.mktemp("guide"), find_program("vault")
    with VaultServer(vault) as server, Sandbox(with_vault=False) as sandbox:
        run_quickstart(folder, server, sandbox)
    (block,) = (
        candidate for candidate in blocks("install-kubernetes.md") if "> cluster.toml" in candidate
    )
    environment = prepend_to_path(os.environ, EXECUTABLE.parent)
    subprocess.run(["bash", "-c", block], check=True, cwd=folder, env=environment)
    return folder / "cluster.toml"


@pytest.fixture
def helm(config: Path, tmp_path: Path) -> Helm:
    """A function that runs helm with the chart, an image and the guide's configuration."""

    def call(
        verb: str, *settings: str, check: bool = True, file: Path = config, chart: Path = CHART
    ) -> subprocess.CompletedProcess[str]:
        given = [
            f"--set={setting}" for setting in ("image=registry.example.com/rotator:1", *settings)
        ]
        name = ["rotator"] if verb == "template" else []
        words = [str(find_program("helm")), verb, *name, str(chart), *given]
        file_option = "--values=" if file.suffix == ".yaml" else "--set-file=config="
        return run_program(["env", f"HOME={tmp_path}", *words, f"{file_option}{file}"], check=check)

    return call


def rendered(helm: Helm, *settings: str) -> list[dict[str, Any]]:
    return [
        document for document in yaml.safe_load_all(helm("template", *settings).stdout) if document
    ]


def only_manifest(documents: list[dict[str, Any]], kind: str) -> dict[str, Any]:
    (manifest,) = (document for document in documents if document["kind"] == kind)
    return manifest


def pod_template(documents: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the pod template of the Deployment or the CronJob."""
    for document in documents:
        if document["kind"] == "CronJob":
            document = document["spec"]["jobTemplate"]  # noqa: PLW2901 - the same, one level down
        if "template" in document.get("spec", {}):
            template = document["spec"]["template"]
            assert isinstance(template, dict)
            return template
    raise AssertionError("nothing here makes pods")


@pytest.mark.parametrize("variant", VARIANTS)
def test_helm_finds_nothing_wrong_with_the_chart(helm: Helm, variant: str) -> None:
    result = helm("lint", *VARIANTS[variant])
    assert "0 chart(s) failed" in result.stdout
    assert "[WARNING]" not in result.stdout


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_what_helm_renders_is_valid(helm: Helm, variant: str, version: str) -> None:
    documents = rendered(helm, *VARIANTS[variant])
    built_in = [manifest for manifest in documents if manifest["kind"] not in OPERATOR_KINDS]
    assert len(built_in) >= 3
    for document in built_in:
        kubernetes_validate.validate(document, version, strict=True)


@pytest.mark.parametrize("variant", ["plain", "job"])
def test_the_pods_get_the_cluster_s_labels_annotations_account_and_variables(helm, variant):
    documents = rendered(
        helm,
        *VARIANTS[variant],
        r"podLabels.team=blue,podLabels.mesh=false,podLabels.app\.kubernetes\.io/name=other",
        "podAnnotations.inject=false",
        "serviceAccount.name=keys",
        "extraEnv[0].name=TZ,extraEnv[0].value=UTC",
    )
    pod = pod_template(documents)
    selector = only_manifest(documents, "NetworkPolicy")["spec"]["podSelector"]["matchLabels"]
    assert pod["metadata"]["labels"] == {"team": "blue", "mesh": "false", **selector}
    assert pod["metadata"]["annotations"] == {"inject": "false"}
    assert pod["spec"]["containers"][0]["env"] == [{"name": "TZ", "value": "UTC"}]
    assert pod["spec"]["serviceAccountName"] == "keys"
    assert only_manifest(documents, "ServiceAccount")["metadata"]["name"] == "keys"


def test_the_service_account_is_created_unless_that_is_turned_off(helm):
    assert "kind: ServiceAccount" not in helm("template", "serviceAccount.create=false").stdout
    earlier_values = "serviceAccount=null,podLabels=null,podAnnotations=null,extraEnv=null"
    assert rendered(helm, earlier_values) == rendered(helm)


def test_a_copy_of_the_folder_renders_as_a_dependency(config, tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/rotator", symlinks=True)
    dependency = {"name": "rotator", "version": "*", "condition": "rotator.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    command = [
        str(find_program("helm")),
        "template",
        str(tmp_path),
        "--set=global.region=eu,rotator.image=rotator:1,rotator.prometheusRule.enabled=true",
        f"--set-file=rotator.config={config}",
    ]
    assert "- alert:" in run_program(command).stdout
    assert not run_program([*command, "--set=rotator.enabled=false"]).stdout.strip()


def test_the_guide_s_configuration_loads_and_fits_the_pod(helm: Helm, config: Path) -> None:
    assert load(config).warnings == ()
    text = config.read_text(encoding="utf-8")
    documents = rendered(helm)
    assert only_manifest(documents, "ConfigMap")["data"] == {"config.toml": text}
    spec = pod_template(documents)["spec"]
    (container,) = spec["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    (token,) = spec["volumes"][1]["projected"]["sources"]
    path = f"{mounts['vault-token']}/{token['serviceAccountToken']['path']}"
    assert f'jwt = {{ file = "{path}" }}' in text
    assert f':{container["ports"][0]["containerPort"]}"' in text


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (("image=",), "Name the image: --set image="),
        (("replica=2",), "replica"),
        (("deploymentAnnotations=owner",), "deploymentAnnotations"),
        (("deploymentAnnotations.example.com/owner=platform",), "deploymentAnnotations"),
        (("pod.hostNetwork=true",), "hostNetwork"),
        (("networkPolicy.ports={vault}",), "networkPolicy"),
    ],
)
def test_an_error_in_the_values_is_named(
    helm: Helm, settings: tuple[str, ...], message: str
) -> None:
    result = helm("template", *settings, check=False)
    assert result.returncode != 0
    assert message in result.stderr


def test_a_configuration_that_is_missing_or_has_no_web_server_is_rejected(
    helm: Helm, config: Path, tmp_path: Path
) -> None:
    missing = helm("template", check=False, file=Path(os.devnull))
    assert "--set-file config=config.toml" in missing.stderr
    text = config.read_text(encoding="utf-8")
    without = tmp_path / "without.toml"
    for change in (("[http]\nlisten", "# listen"), ('"0.0.', '"127.0.')):
        without.write_text(text.replace(*change), encoding="utf-8")
        assert "needs an [http] table" in helm("template", check=False, file=without).stderr
    assert helm("template", *VARIANTS["job"], file=without).returncode == 0  # a job has no probes


def test_argo_cd_renders_the_same_from_a_file_of_values_that_has_the_configuration(
    helm: Helm, config: Path
) -> None:
    guide = (ROOT / "docs/install-kubernetes.md").read_text(encoding="utf-8")
    (first_line,) = re.findall(r"`(config: .+?)`", guide)
    indented = textwrap.indent(config.read_text(encoding="utf-8"), "  ")
    values = config.with_name("values.yaml")
    values.write_text(f"{first_line}\n{indented}", encoding="utf-8")
    assert helm("template", file=values).stdout == helm("template").stdout
    values.write_text("config: cluster.toml\n", encoding="utf-8")
    stderr = helm("template", check=False, file=values).stderr
    assert "config is the text of the file, not its name" in stderr


def test_the_job_is_as_hardened_as_the_daemon(helm: Helm) -> None:
    daemon, documents = pod_template(rendered(helm))["spec"], rendered(helm, *VARIANTS["job"])
    job = pod_template(documents)["spec"]
    assert "Deployment" not in {document["kind"] for document in documents}
    assert job.pop("restartPolicy") == "Never"
    assert job["containers"][0].pop("args") == ["run", "--once"]
    for name in ("args", "ports", "livenessProbe", "readinessProbe"):
        del daemon["containers"][0][name]
    assert job == daemon


@pytest.mark.parametrize("variant", VARIANTS)
def test_every_selector_matches_exactly_the_labels_of_the_pods(helm: Helm, variant: str) -> None:
    documents = rendered(helm, *VARIANTS[variant])
    labels = pod_template(documents)["metadata"]["labels"]
    assert labels == {"app.kubernetes.io/name": "rotator", "app.kubernetes.io/instance": "rotator"}
    for document in documents:
        spec = document.get("spec", {})
        for selector in (spec.get("podSelector"), spec.get("selector")):
            if selector is not None:
                assert selector.get("matchLabels", selector) == labels


def test_only_the_named_namespaces_reach_the_metrics(helm: Helm) -> None:
    def admitted(*settings: str) -> list[str]:
        names = set()
        for rule in only_manifest(rendered(helm, *settings), "NetworkPolicy")["spec"].get(
            "ingress", []
        ):
            for peer in rule["from"]:
                (named,) = peer["namespaceSelector"]["matchExpressions"]
                names.update(named["values"])
        return sorted(names)

    assert admitted() == ["monitoring"]
    assert admitted("networkPolicy.namespaces={ops,prometheus}") == ["ops", "prometheus"]
    assert admitted("networkPolicy.namespaces=null") == []
    assert admitted("backendNamespaces={shop}") == ["monitoring", "shop"]
    assert admitted("backendNamespaces=null", "networkPolicy.vault=null") == ["monitoring"]


@pytest.mark.parametrize(
    ("address", "settings", "cidr", "port"),
    [
        ("https://10.0.0.5", (), "10.0.0.5/32", 443),
        ("https://[fd00::5]:8443/", (), "fd00::5/128", 8443),
        ("https://vault.internal", ("networkPolicy.vault.cidr=10.1.0.0/24",), "10.1.0.0/24", 443),
    ],
)
def test_the_policy_allows_a_private_vault(
    helm: Helm,
    config: Path,
    tmp_path: Path,
    *,
    address: str,
    settings: tuple[str, ...],
    cidr: str,
    port: int,
) -> None:
    file = tmp_path / "private.toml"
    file.write_text(re.sub("(?m)^address = .*", f'address = "{address}"', config.read_text()))
    documents = list(
        filter(None, yaml.safe_load_all(helm("template", *settings, file=file).stdout))
    )
    rule = {"ports": [{"port": port}], "to": [{"ipBlock": {"cidr": cidr}}]}
    assert rule in only_manifest(documents, "NetworkPolicy")["spec"]["egress"]


def test_an_existing_secret_is_mounted_as_files(helm: Helm) -> None:
    spec = pod_template(rendered(helm, "secret=mine"))["spec"]
    assert spec["volumes"][-1]["secret"]["secretName"] == "mine"
    mount = spec["containers"][0]["volumeMounts"][-1]
    assert mount == {"name": "secret", "mountPath": "/run/secrets/rotator", "readOnly": True}


def test_openshift_can_choose_the_user(helm: Helm) -> None:
    pod = json.dumps(pod_template(rendered(helm, "user=auto")))
    assert "runAsNonRoot" in pod
    assert not any(field in pod for field in ("runAsUser", "runAsGroup", "fsGroup"))


def test_the_values_of_an_older_release_keep_the_user(helm: Helm) -> None:
    """`helm upgrade --reuse-values` leaves values unset that the chart has added since."""
    security = pod_template(rendered(helm, "user=null"))["spec"]["securityContext"]
    assert {security[field] for field in ("runAsUser", "runAsGroup", "fsGroup")} == {10001}


ALL_OBJECTS = (*VARIANTS["operator"], *VARIANTS["backend"])


def test_the_values_of_an_older_release_keep_the_objects_and_their_names(helm: Helm) -> None:
    added = ("fullnameOverride", "commonLabels", "extraVolumes", "extraVolumeMounts")
    documents = rendered(
        helm, *ALL_OBJECTS, *(f"{name}=null" for name in (*added, "serviceAccount"))
    )
    assert documents == rendered(helm, *ALL_OBJECTS)
    names = {item["metadata"]["name"] for item in documents if item["kind"] != "ConfigMap"}
    assert names == {"rotator", "rotator-allowances"}


@pytest.mark.parametrize("settings", [ALL_OBJECTS, VARIANTS["job"]])
def test_a_name_and_common_labels_reach_every_object_but_no_selector(helm: Helm, settings) -> None:
    labels = ("commonLabels.audited=true", r"commonLabels.app\.kubernetes\.io/name=shop")
    documents = rendered(helm, *settings, *labels, "fullnameOverride=keys")
    for before, after in zip(rendered(helm, *settings), documents, strict=True):
        assert after["metadata"]["name"] == before["metadata"]["name"].replace("rotator", "keys")
        assert after["metadata"]["labels"] == before["metadata"]["labels"] | {"audited": "true"}
        for field in ("selector", "podSelector"):
            assert after.get("spec", {}).get(field) == before.get("spec", {}).get(field)
    pod = pod_template(documents)
    account = only_manifest(documents, "ServiceAccount")["metadata"]
    assert pod["metadata"]["labels"] == account["labels"]
    assert pod["spec"]["serviceAccountName"] == "keys"


def test_the_service_account_keeps_its_own_name_and_can_be_annotated(helm: Helm) -> None:
    settings = ("serviceAccount.name=bound", "serviceAccount.annotations.audited=true")
    documents = rendered(helm, *settings, "fullnameOverride=keys")
    account = only_manifest(documents, "ServiceAccount")["metadata"]
    assert (account["name"], account["annotations"]) == ("bound", {"audited": "true"})
    assert pod_template(documents)["spec"]["serviceAccountName"] == "bound"


@pytest.mark.parametrize(
    ("settings", "kind"), [(ALL_OBJECTS, "Deployment"), (VARIANTS["job"], "CronJob")]
)
def test_deployment_annotations_change_nothing_else(helm: Helm, settings, kind: str) -> None:
    annotations = r"deploymentAnnotations.example\.com/owner=ops,deploymentAnnotations.audited=true"
    documents = rendered(helm, *settings, annotations)
    metadata = only_manifest(documents, kind)["metadata"]
    assert metadata.pop("annotations") == {"example.com/owner": "ops", "audited": "true"}
    assert documents == rendered(helm, *settings)


@pytest.mark.parametrize("settings", [(), ("deploymentAnnotations.owner=platform",)])
def test_deployment_annotations_work_with_reused_values(helm, released, tmp_path, settings) -> None:
    """`helm upgrade --reuse-values` replaces the chart's defaults with the installed release's."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(released("0.13.0") / "deploy/helm/values.yaml", chart)
    documents = list(yaml.safe_load_all(helm("template", *settings, chart=chart).stdout))
    metadata = only_manifest(documents, "Deployment")["metadata"]
    assert metadata.get("annotations") == ({"owner": "platform"} if settings else None)


def test_extra_volumes_are_mounted_beside_the_charts_own(helm: Helm) -> None:
    volume = "extraVolumes[0].name=ca,extraVolumes[0].configMap.name=vault-ca"
    mount = "extraVolumeMounts[0].name=ca,extraVolumeMounts[0].mountPath=/etc/ca"
    expected = pod_template(rendered(helm))["spec"]
    expected["volumes"].append({"name": "ca", "configMap": {"name": "vault-ca"}})
    expected["containers"][0]["volumeMounts"].append({"name": "ca", "mountPath": "/etc/ca"})
    assert pod_template(rendered(helm, volume, mount))["spec"] == expected


def test_values_can_add_to_the_pod_spec(helm: Helm) -> None:
    spec = pod_template(rendered(helm, "pod.nodeSelector.disk=ssd"))["spec"]
    assert spec["nodeSelector"] == {"disk": "ssd"}


def test_the_prometheus_rule_contains_the_rules_that_promtool_tests(helm: Helm) -> None:
    rules = yaml.safe_load((ROOT / "deploy/prometheus/rules.yaml").read_text())
    assert only_manifest(rendered(helm, *VARIANTS["operator"]), "PrometheusRule")["spec"] == rules
    address = "https://example.com/rotator/"
    documents = rendered(helm, *VARIANTS["operator"], f"prometheusRule.runbook={address}")
    text = json.dumps(only_manifest(documents, "PrometheusRule")["spec"])
    assert text == json.dumps(rules).replace('"docs/runbook.md', f'"{address}docs/runbook.md')


# --- the customer API ----------------------------------------------------------------------------

LISTEN = 'listen = "0.0.0.0:9464"'
TOKEN = 'token = { file = "/run/secrets/rotator/http-api-token" }'
API_SETTINGS = (TOKEN, 'groups = ["customers"]', "insecure = true")
API_TABLE = "\n".join((f"[http]\n{LISTEN}\n\n[http.api]", *API_SETTINGS))
API_FORMS = {
    "table": API_TABLE,
    "indented, with CRLF": textwrap.indent(API_TABLE, "  ").replace("\n", "\r\n"),
    "inline table": f"[http]\n{LISTEN}\n\n# [x]\napi = {{ {', '.join(API_SETTINGS)} }}",
    "dotted keys": "\napi.".join((f"[http]\n{LISTEN}", *API_SETTINGS)),
}


@pytest.fixture
def with_http(config: Path, tmp_path: Path) -> Callable[[str], Path]:
    """A function that writes the guide's configuration with a group and another `[http]` table."""

    def write(table: str) -> Path:
        text = config.read_text(encoding="utf-8").replace(f"[http]\n{LISTEN}", "")
        file = tmp_path / "api.toml"
        file.write_text(f"{text}\n{table}\n{CUSTOMER_GROUP}", encoding="utf-8")
        return file

    return write


@pytest.mark.parametrize("form", API_FORMS)
def test_the_customer_api_reads_its_token_from_the_secret(helm, with_http, tmp_path, form) -> None:
    file = with_http(API_FORMS[form])
    output = helm("template", "secret=mine", "backendNamespaces={shop}", file=file).stdout
    documents = list(filter(None, yaml.safe_load_all(output)))
    mounted = tmp_path / "mounted.toml"
    mounted.write_text(only_manifest(documents, "ConfigMap")["data"]["config.toml"])
    http = load(mounted).http
    (container,) = pod_template(documents)["spec"]["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert http.api.token.file.parent == Path(mounts["secret"])
    service = only_manifest(documents, "Service")["spec"]
    assert (service.get("type"), service["ports"][0]["port"]) == (None, http.listen.port)


@pytest.mark.parametrize("form", API_FORMS)
@pytest.mark.parametrize(
    ("settings", "change", "advice"),
    [
        (VARIANTS["job"], ("", ""), "remove schedule or [http.api]"),
        (VARIANTS["without a policy"], ("", ""), "set networkPolicy.enabled=true"),
        ((), ("= true", "= false  # insecure = true"), "set insecure = true in that table"),
        ((), (TOKEN, 'token = "s3cr3t"'), "put the token into a Secret"),
    ],
)
def test_a_customer_api_that_cannot_work_or_is_exposed_is_refused(
    helm, with_http, *, form, settings, change, advice
) -> None:
    file = with_http(API_FORMS[form].replace(*change))
    result = helm("template", *settings, file=file, check=False)
    assert (result.returncode, result.stdout) == (1, "")
    assert advice in result.stderr
    assert "s3cr3t" not in result.stderr


def test_only_the_http_table_can_allow_the_customer_api_s_unencrypted_keys(helm, with_http) -> None:
    file = with_http(API_TABLE.replace("insecure = true", ""))
    file.write_text(file.read_text().replace("[vault]", "[vault]\ninsecure = true"))
    assert "set insecure = true" in helm("template", file=file, check=False).stderr


@pytest.mark.parametrize(
    "lines",
    [
        f"# [http.api]\n# {TOKEN}",
        'allowances = { file = "/run/secrets/api.d/token.txt" }',
        '[policy.api]\nevery = "7d"\n[policy.token]\nevery = "7d"',
    ],
)
def test_a_configuration_that_only_mentions_an_api_needs_no_policy(helm, with_http, lines) -> None:
    file = with_http(f"[http]\n{LISTEN}\n{lines}")
    assert load(file).http.api is None
    assert helm("template", *VARIANTS["without a policy"], file=file).returncode == 0
