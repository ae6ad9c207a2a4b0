"""Asks the members that serve no requests why not. They still respond at /health."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import msgspec

from esker.client import Error, Settings, Unreachable
from esker.client.probes import read_page
from esker.doctor.facts import MemberFacts, Wait
from esker.protocol.messages import Member

_WAITING = "this member is "
_NO_LEADER = "RAFT NO LEADER"


class Health(msgspec.Struct):
    """The page /health. Only a waiting member sends more than the `reason`."""

    reason: str = ""
    name: str = ""
    peerURLs: list[str] = []
    sealed: bool = False
    advice: str = "Its log says what to do"

    @property
    def wait(self) -> Wait | None:
        if not self.reason.startswith(_WAITING):
            return None
        advice = self.advice or "Wait, and run this again. If it lasts, read the member's log"
        return Wait(self.reason.removeprefix(_WAITING), advice, self.sealed)

    def is_from(self, member: Member) -> bool:
        """A member that has moved keeps its name, and one that has never started has none."""
        return "" != self.name == member.name or any(
            url in self.peerURLs for url in member.peerURLs
        )


Pages = Mapping[str, Health | str]
"""By URL, the page or why there is none."""


def read_health(settings: Settings, urls: Iterable[str]) -> Pages:
    urls = list(dict.fromkeys(urls))
    with ThreadPoolExecutor(max_workers=max(1, len(urls))) as pool:
        return dict(zip(urls, pool.map(partial(_read, settings), urls), strict=True))


def _read(settings: Settings, url: str) -> Health | str:
    try:
        page = read_page(settings, url, "/health", may_be_unavailable=True)
        return msgspec.json.decode(page, type=Health)
    except Unreachable as error:
        return error.reasons[url]
    except (Error, msgspec.DecodeError) as error:
        return str(error)


def explains_outage(pages: Pages) -> bool:
    """Whether any member says that it is waiting, or has no leader."""
    found = (page for page in pages.values() if isinstance(page, Health))
    return any(page.wait or page.reason == _NO_LEADER for page in found)


def with_waits(
    members: Sequence[Member], facts: Sequence[MemberFacts], pages: Pages
) -> tuple[list[MemberFacts], list[MemberFacts]]:
    """Return `facts` with what each member waits for, and the facts about all other `pages`."""
    rest, listed = dict(pages), []
    for member, known in zip(members, facts, strict=True):
        own = {
            url: page
            for url, page in pages.items()
            if known.error and isinstance(page, Health) and page.wait
            if url in member.clientURLs or page.is_from(member)
        }
        for url in (*own, *member.clientURLs):
            rest.pop(url, None)
        if own:
            url, page = next(iter(own.items()))
            listed.append(known._replace(endpoint=url, error="waiting", wait=page.wait))
        else:
            listed.append(known)
    return listed, [_facts_at(url, page) for url, page in rest.items()]


def _facts_at(url: str, page: Health | str) -> MemberFacts:
    if isinstance(page, str):
        return MemberFacts(url, error=page)
    if page.reason == _NO_LEADER:
        return MemberFacts(url)
    return MemberFacts(url, error=page.reason or "it serves only /health", wait=page.wait)
