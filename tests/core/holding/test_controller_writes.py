"""Only `LeaseController` assigns to its own attributes."""

import ast
import re

from tests.support.processes.base import ROOT

CONTROLLER = re.compile(r"(.*[._])?controller(\(.*\))?")


def find_writes(source: str) -> list[str]:
    attributes = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute))
    writes = (node for node in attributes if not isinstance(node.ctx, ast.Load))
    return [ast.unparse(node) for node in writes if CONTROLLER.fullmatch(ast.unparse(node.value))]


def test_no_other_module_assigns_to_an_attribute_of_a_controller() -> None:
    sample = "controller.a = get_controller(lease).b = self._controller.c = controller.d"
    assert len(find_writes(sample)) == 3
    paths = (ROOT / "aiodlock").rglob("*.py")
    assert [write for path in paths for write in find_writes(path.read_text("utf-8"))] == []
