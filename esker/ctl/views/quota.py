"""Explains an error that says that a quota is exceeded."""

from __future__ import annotations

from collections.abc import Mapping

from esker.objects.units import human_bytes


def explanation(facts: Mapping[str, str]) -> str:
    """Describe a full database, from the metadata attached to a NOSPACE error."""
    sizes = {name: human_bytes(int(value)) for name, value in facts.items() if value.isdecimal()}
    text = f"{sizes['in_use']} of the {sizes['quota']} quota is in use"
    if "reclaimable" in sizes:
        text += f", of which compaction would free {sizes['reclaimable']}"
    if prefix := facts.get("largest_prefix"):
        text += f". The largest prefix is {prefix} with {sizes['largest_prefix_bytes']}"
    if members := facts.get("raised_by"):
        text += f". The alarm was raised by member {members}"
    if verdict := facts.get("verdict"):
        return f"{verdict} {text}. See `eskerctl space`."
    return f"{text}. See `eskerctl space`."


def prefix_explanation(facts: Mapping[str, str]) -> str:
    """Describe a full prefix, from the metadata attached to the error."""
    if "max_keys" in facts:
        usage = f"{int(facts['used_keys']):,} of its {int(facts['max_keys']):,} keys"
    else:
        used, limit = (human_bytes(int(facts[name])) for name in ("used_bytes", "max_bytes"))
        usage = f"{used} of its {limit}"
    return (
        f"The write exceeds the quota of the prefix {facts['prefix']}, which uses {usage}."
        " Store less there, or raise the limit with `eskerctl quota set`."
    )
