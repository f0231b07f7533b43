"""The error for an unknown time zone advises installing a database only if there is none."""

import sys

import pytest

from aiodlock import LockClient
from tests.support.processes.base import run_python

pytestmark = pytest.mark.realtime

IANA_ADVICE = "the name of an IANA time zone, such as 'Asia/Shanghai'"
WITHOUT_TZDATA = "import sys; sys.modules['tzdata'] = None"
RUN_JOB = """
from aiodlock import LockClient

async def work(): ...

LockClient.from_url("memory://").run_job("n", work, cron="0 3 * * *", timezone="Europe/Rome")
"""
RUN_COMMAND = """
from aiodlock._cli import main

options = ["--url", "{url}", "--cron", "0 3 * * *", "--timezone", "{zone}"]
raise SystemExit(main(["run", *options, "n", "--", "true"]))
"""


@pytest.mark.parametrize("zone", ["PST", "UTC+8", "UTC+08:00", "Asia/Beijing", "Asia", "北京", ""])
async def test_unknown_name_does_not_blame_the_database(zone):
    async def work(): ...

    async with LockClient.from_url("memory://") as locks:
        with pytest.raises(ValueError, match=IANA_ADVICE) as caught:
            await locks.run_job("n", work, cron="0 3 * * *", timezone=zone)
    assert "tzdata" not in str(caught.value)
    assert "not an abbreviation or an offset" in str(caught.value)


def test_missing_database_is_named():
    _, _, err = run_python("-c", WITHOUT_TZDATA + RUN_JOB, PYTHONTZPATH="")
    assert "pip install tzdata" in err.splitlines()[-1]


@pytest.mark.skipif(sys.platform == "win32", reason="`aiodlock run` requires Linux or macOS")
@pytest.mark.parametrize(("setup", "zone"), [("", "PST"), (WITHOUT_TZDATA, "Europe/Rome")])
def test_command_gives_the_same_advice(server, setup, zone):
    program = setup + RUN_COMMAND.format(url=server.url, zone=zone)
    code, _, err = run_python("-c", program, PYTHONTZPATH="")
    assert code == 64
    assert IANA_ADVICE in err
    assert ("pip install tzdata" in err) is (setup == WITHOUT_TZDATA)
