"""The tasks in Django's admin. The stock pages work on unsaved instances of the model."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.views.main import SEARCH_VAR, ChangeList
from django.core.exceptions import ImproperlyConfigured
from django.core.paginator import Paginator
from django.utils.formats import localize
from django.utils.html import format_html, format_html_join
from django.utils.text import Truncator
from django.utils.timezone import template_localtime

from esker.client import Error
from esker.django import listing
from esker.django.listing import STATES, Row
from esker.django.models import Task
from esker.django.records import moment

_ROWS_OF_ONE_STATE, _ROWS_OF_EACH_STATE = 2000, 100
_REPLACED = "have a later call with the same unique key"


class _StateFilter(admin.SimpleListFilter):
    title = parameter_name = "state"

    def lookups(self, *_: object) -> list[tuple[str, str]]:
        return list(STATES.items())

    def queryset(self, _request: object, queryset: object) -> object:
        return queryset


class _ChangeList(ChangeList):
    def get_results(self, request: Any) -> None:
        super().get_results(request)
        self.paginator = Paginator(list(map(_instance, _search(request))), self.list_per_page)
        self.result_list = self.paginator.get_page(self.page_num).object_list
        self.result_count = self.full_result_count = self.paginator.count
        self.multi_page = self.paginator.num_pages > 1
        self.can_show_all = False


def _search(request: Any) -> list[Row]:
    """Sort them by state, and then the latest first."""
    state = request.GET.get("state") if request.GET.get("state") in STATES else None
    limit = _ROWS_OF_ONE_STATE if state else _ROWS_OF_EACH_STATE
    search, rows = listing.Search(state, request.GET.get(SEARCH_VAR, ""), limit), list[Row]()
    with _reporting_errors(request):
        rows.extend(search)
    if not search.is_complete and request.method == "GET":
        messages.warning(request, "There are more tasks. Choose a state, or search for a name.")
    return sorted(rows, key=lambda row: (list(STATES).index(row.state), -row.time))


@contextmanager
def _reporting_errors(request: Any) -> Iterator[None]:
    try:
        yield
    except (Error, ImproperlyConfigured) as error:
        messages.error(request, f"Cannot use the cluster: {error}")


def _instance(row: Row) -> Task:
    task = Task(id=row.record.id, backend=row.backend.alias, queue=row.record.queue)
    task.row = row
    return task


def _local(seconds: float | None) -> object:
    return localize(template_localtime(moment(seconds)))


def _json(value: object) -> object:
    text = json.dumps(value, indent=2, ensure_ascii=False).encode(errors="backslashreplace")
    return format_html("<pre>{}</pre>", text.decode())


class TaskAdmin(admin.ModelAdmin):
    list_display = "name", "state", "last_error", "time", "attempts", "queue"
    list_filter = [_StateFilter]
    search_fields = ["id"]
    search_help_text = "A part of a task's name, or its ID"
    sortable_by = ()
    show_facets = admin.ShowFacets.NEVER
    show_full_result_count = False
    actions = "retry", "cancel"
    fields = (
        *("name", "state", "errors", "arguments", "return_value"),
        *("enqueued", "time", "attempts", "workers", "queue", "backend"),
    )

    def get_queryset(self, _request: object) -> object:
        return Task.objects.none()

    def get_changelist(self, _request: object, **_: object) -> type:
        return _ChangeList

    def get_object(self, request: object, object_id: str, from_field: object = None) -> Task | None:
        with _reporting_errors(request):
            if row := listing.find(object_id):
                return _instance(row)
        return None

    # -- permissions

    def has_add_permission(self, *_: object, **__: object) -> bool:
        return False

    has_change_permission = has_delete_permission = has_add_permission

    def has_retry_permission(self, request: Any) -> bool:
        return bool(request.user.has_perm("esker.retry_task"))

    def has_cancel_permission(self, request: Any) -> bool:
        return bool(request.user.has_perm("esker.cancel_task"))

    # -- actions

    def retry(self, request: object, _queryset: object) -> None:
        self._apply(request, listing.retry, "Retried", "are neither failed nor delayed")

    def cancel(self, request: object, _queryset: object) -> None:
        self._apply(request, listing.cancel, "Canceled", "have already ended")

    admin.action(retry, description="Retry the selected tasks now", permissions=["retry"])
    admin.action(cancel, description="Cancel the selected tasks", permissions=["cancel"])

    def _apply(self, request: Any, action: Callable[[Row], bool], verb: str, excuse: str) -> None:
        ids, done = request.POST.getlist(ACTION_CHECKBOX_NAME), 0
        if request.POST.get("select_across") == "1":
            ids = [row.record.id for row in _search(request)]
        with _reporting_errors(request):
            for task_id in ids:
                row = listing.find(task_id)
                if row and row.record.id == task_id and action(row):
                    done += 1
                    self.log_change(request, _instance(row), f"{verb} {row.record.task}.")
            if done < len(ids):
                messages.warning(
                    request, f"Skipped {len(ids) - done} that {excuse}, or {_REPLACED}."
                )
        if done:
            messages.success(request, f"{verb} {done} of {len(ids)}.")

    # -- columns

    def name(self, task: Task) -> object:
        return task.row.record.task

    def state(self, task: Task) -> str:
        """A task whose return value cannot be stored is done, and yet has failed."""
        is_unstorable = task.row.state == "done" and task.row.record.status == "FAILED"
        return "Done, without a result" if is_unstorable else STATES[task.row.state]

    def time(self, task: Task) -> object:
        return _local(task.row.time)

    def enqueued(self, task: Task) -> object:
        return _local(task.row.record.enqueued_at)

    def attempts(self, task: Task) -> int:
        return len(task.row.record.worker_ids)

    def workers(self, task: Task) -> str:
        return ", ".join(dict.fromkeys(task.row.record.worker_ids))

    def arguments(self, task: Task) -> object:
        return _json({"args": task.row.record.args, "kwargs": task.row.record.kwargs})

    def return_value(self, task: Task) -> object:
        return _json(task.row.record.return_value) if task.row.state == "done" else ""

    def last_error(self, task: Task) -> object:
        for path, text in task.row.record.errors[-1:]:
            name = path.rpartition(".")[2]
            lines = (line for line in reversed(text.splitlines()) if name in line.split(": ")[0])
            return Truncator(next(lines, name).replace(path, name, 1)).chars(120)
        return ""

    def errors(self, task: Task) -> object:
        """The latest comes first."""
        texts = ([text] for _, text in reversed(task.row.record.errors))
        return format_html_join("", '<pre style="white-space: pre-wrap">{}</pre>', texts)


admin.site.register(Task, TaskAdmin)
