"""The pages of a change: its form with the dry run, and its outcome.

Pure: this module does no I/O.
"""

from hashlib import blake2b

from magnetar.console.actions.action import Outcome, PageChange
from magnetar.console.widgets.form import FormField, PageForm, Values, hidden
from magnetar.console.widgets.page import Page, Section, remark

TOKEN, NONCE, TYPED, BASIS = "token", "mark", "typed", "basis"
"""Fields that control the form and are not passed to the change."""

_PREVIEW = "#preview"


def basis_of(planned: Outcome) -> str:
    return "" if planned.basis is None else blake2b(ascii(planned.basis).encode(), digest_size=16).hexdigest()


def change_page(
    change: PageChange, values: Values, planned: Outcome | None, problem: str = "", nonce: str = ""
) -> Page:
    """Builds the form page. `planned` is the dry run's outcome, or None if it did not run or failed with `problem`."""
    fields = [field.filled(values) for field in change.fields]
    form = PageForm(fields, "Preview", is_change=True, target=_PREVIEW) if fields or planned is None else None
    remarks = [remark("bad", problem)] if problem else []
    if planned is None:
        return Page(change.title, remarks=remarks, form=form, links=[change.back], is_live=False)
    confirm = None
    if planned.button:
        typed = [FormField(TYPED, f"type {change.typed} to confirm")] if change.typed else []
        filled = [*hidden({**values, **planned.chosen, BASIS: basis_of(planned), NONCE: nonce}), *typed]
        confirm = PageForm(filled, planned.button, is_change=True, is_dangerous=bool(change.typed), target=_PREVIEW)
    return Page(
        change.title,
        form=form,
        preview=[
            Section("Preview", remarks=[*remarks, remark("", f"{planned.text}."), *planned.remarks]),
            *planned.sections,
        ],
        confirm=confirm,
        links=[change.back],
        command=planned.command,
        is_live=False,
    )


def done_page(change: PageChange, done: Outcome) -> Page:
    return Page(
        change.title,
        remarks=[remark("", f"{done.text}."), *done.remarks],
        sections=done.sections,
        links=[done.link or change.back],
        is_live=False,
    )
