"""Compares the types of this package with /openapi.json."""

import json
import typing
import urllib.request
from typing import Any

import pytest

from flockrun import Attempt, Client, Node, SpecArgs, types


@pytest.fixture(scope="module")
def schemas(client: Client) -> Any:
    address = client.nodes()[0]["addresses"]["http"]
    with urllib.request.urlopen(f"http://{address}/openapi.json") as answer:
        return json.load(answer)["components"]["schemas"]


@pytest.mark.quick
def test_spec_has_the_fields_of_the_interface(schemas: Any) -> None:
    set_by_node = {"avoided_nodes", "hook_scripts", "renews_cache", "resume", "secret_versions", "source_groups"}
    set_by_node |= {"cwd_origin", "software", "submitted_by", "submitter_jobs", "submitter_os_user", "token_id"}
    set_by_node |= {"submitted_from"}
    # `steps` is no option of a job: it takes the place of the command.
    fields = SpecArgs.__annotations__.keys() | {"command", "steps"} | set_by_node
    assert fields == schemas["Spec"]["properties"].keys()


@pytest.mark.parametrize(("type", "schema"), [(Attempt, "AttemptView"), (Node, "NodeView"), (types.Slots, "SlotsView")])
@pytest.mark.quick
def test_answers_have_the_named_fields(schemas: Any, type: Any, schema: str) -> None:
    assert type.__annotations__.keys() <= schemas[schema]["properties"].keys()


@pytest.mark.quick
def test_states_are_those_of_the_interface(schemas: Any) -> None:
    assert set(typing.get_args(types.State)) == set(schemas["JobState"]["enum"])
