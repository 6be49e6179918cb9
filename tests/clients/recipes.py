"""The recipes of the manual and of `openrouter_key.py`, as programs that keep sending requests."""

import re
import sys
from dataclasses import dataclass
from textwrap import dedent

from tests.support.docs.examples import EXAMPLES, example
from tests.support.docs.markdown import blocks
from tests.support.paths import ROOT
from tests.support.programs import find_program

LIBRARIES = ROOT / "build/clients"
PYTHON = LIBRARIES / "bin/python"
OPENROUTER_URL = "https://openrouter.ai/api/v1"
KEY_FILE = "/run/billing/openrouter.env"

CALLS = {
    ("python", "OpenAI's SDK"): "openai_calls(client) + async_openai_calls(async_client)",
    ("python", "OpenRouter's SDK"): "openrouter_calls(client)",
    ("python", "LangChain's ChatOpenAI"): "langchain_calls(model)",
    ("python", "LangChain's ChatOpenRouter"): "langchain_calls(model)",
    ("python", "pydantic-ai"): "pydantic_ai_calls(agent)",
    ("js", "OpenAI's SDK"): "openaiCalls(client)",
    ("js", "OpenRouter's SDK"): "openrouterCalls(client)",
    ("js", "Vercel's AI SDK"): "vercelCalls(model)",
}
"""The calls in `traffic.py` or `traffic.mjs`, by a recipe's language and its opening comment."""


@dataclass(frozen=True)
class Program:
    name: str
    interpreter: tuple
    source: str


def substitute(source, replacements):
    """Replace texts that must be present, so that no program keeps the real address unnoticed."""
    for printed, replacement in replacements.items():
        assert printed in source
        source = source.replace(printed, replacement)
    return source


def python_program(name, source, calls, python=PYTHON):
    source = re.sub(r"(OpenAI\()", r"\1max_retries=0, ", source)
    source = source.replace(", retry_config=retries", "")
    source = re.sub(r"(\bOpenRouter\()", r"\1retry_config=None, ", source)
    traffic = (ROOT / "tests/clients/traffic.py").read_text()
    return Program(name, (python, "-c"), f"{source}\n{traffic}\nasyncio.run(send_forever({calls}))")


def node_program(name, source, calls):
    traffic = (ROOT / "tests/clients/traffic.mjs").read_text()
    node = (find_program("node"), "--input-type=module", "--eval")
    return Program(name, node, f"{source}\n{traffic}\nawait sendForever({calls});")


def file_recipes(url, key_file):
    """Return every recipe of the manual, for another address and file."""
    programs = []
    for language in ("python", "js"):
        start, *recipes = blocks(language, "applications")
        start = substitute(start, {OPENROUTER_URL: url, KEY_FILE: str(key_file)})
        for recipe in (block for block in recipes if block.startswith(("# ", "// "))):
            assert re.search("BASE_URL|baseURL", recipe), "the recipe would call the real service"
            client = recipe.splitlines()[0].lstrip("#/ ")
            arguments = (f"{client} ({language})", start + recipe, CALLS[language, client])
            if language == "js":
                programs.append(node_program(*arguments))
            elif client == "OpenRouter's SDK":
                # LangChain needs an SDK older than 1.0, but the tests' own lock has the current SDK.
                programs.append(python_program(*arguments, python=sys.executable))
            else:
                programs.append(python_program(*arguments))
    assert len(programs) == len(CALLS)
    return programs


def vault_recipe(url, vault_url, token):
    """Return the usage lines of `openrouter_key.py`, with a cache that is shorter than the grace."""
    usage = dedent(example("openrouter_key").__doc__.split("\n\n")[1])
    replacements = {
        OPENROUTER_URL: url,
        "OpenRouter(": f"OpenRouter(server_url={url!r}, ",
        "https://vault.example.com:8200": vault_url,
        "token=...": f"token={token!r}",
        '"apps/billing"': '"apps/billing-api", cache_seconds=5',
    }
    source = (EXAMPLES / "openrouter_key.py").read_text()
    source += "from openai import OpenAI\nfrom openrouter import OpenRouter\n"
    source += substitute(usage, replacements)
    calls = "openrouter_calls(openrouter) + openai_calls(openai)"
    return python_program("openrouter_key.py", source, calls)
