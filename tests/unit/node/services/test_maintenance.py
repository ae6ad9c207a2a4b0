"""The maintenance service: its limits."""

from __future__ import annotations

from esker.node.api.messages import AlarmAction, AlarmRequest, AlarmType
from esker.node.services.maintenance import ALARMS_MAX
from tests.unit.node.lone_member import LoneMember


async def test_the_number_of_raised_alarms_is_limited() -> None:
    """Each alarm makes later requests for alarms longer. They can still be cleared."""
    member = LoneMember()
    await member.start()
    for number in range(1, ALARMS_MAX + 1):
        await member.change(AlarmRequest(AlarmAction.ACTIVATE, number, AlarmType.NOSPACE))
    alarm = {"memberID": "5000", "alarm": "NOSPACE"}
    status, response = await member.ask("/maintenance/alarm", {"action": "ACTIVATE", **alarm})
    assert (status, response["message"]) == (400, "etcdserver: 1000 alarms are already raised")
    status, response = await member.ask("/maintenance/alarm", {"action": "GET"})
    assert (status, len(response["alarms"])) == (200, ALARMS_MAX)
    first = {"memberID": "1", "alarm": "NOSPACE"}
    assert (await member.ask("/maintenance/alarm", {"action": "DEACTIVATE", **first}))[0] == 200
    status, response = await member.ask("/maintenance/alarm", {"action": "ACTIVATE", **alarm})
    assert (status, response["alarms"]) == (200, [alarm])
    await member.stop()
