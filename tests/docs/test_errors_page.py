"""Check the messages and the advice that the page on errors quotes."""

import re
import warnings
from pathlib import Path

import pytest

from aiodlock import LeaseLostError, LockClient, LostReason

PAGE = (Path(__file__).parents[2] / "docs/reference/errors.md").read_text("utf-8")


@pytest.mark.parametrize("reason", [each for each in LostReason if each is not LostReason.UNKNOWN])
def test_table_quotes_the_message_of_each_reason_for_a_loss(reason):
    quoted, *_ = re.findall(rf'^\| `{reason.name}`[^|"]*"([^"]+)" \|', PAGE, re.MULTILINE)
    assert quoted in str(LeaseLostError(name="report", reason=reason))


def test_advised_filter_hides_the_warning_about_a_placeholder():
    ((action, message),) = re.findall(r'`warnings\.filterwarnings\("(.+?)", "(.+?)"\)`', PAGE)
    locks = LockClient.from_url("memory://")
    with warnings.catch_warnings(record=True, action="always") as caught:
        locks.lock("order:{id}")
        assert len(caught) == 1
        warnings.filterwarnings(action, message)
        locks.lock("order:{id}")
        assert len(caught) == 1
