"""Like ``test_checks.py``, for the histories of jobs with checkpoints."""

from __future__ import annotations

import pytest

from celery_strategies.broker.models import DeliveryTag
from tests.system.checker.configuration import Limit
from tests.system.checker.test_checks import Builder, expect


class Slices(Builder):
    """A history with the job "long", which has three steps."""

    def __init__(self, job=None, result="SUCCESS", **choices):
        super().__init__(**choices)
        self.publish("long", result=result, steps=3, **job or {})

    def slice(self, start, steps, ending, worker="w1", *, verdict="continue"):
        """Add a run that takes 0.1 s for each step, and ends with an event of the kind *ending*, if any."""
        fields = {"worker": worker, "pid": 1, "text": str(start)}
        tag = DeliveryTag(worker, 0, round(start * 1e6)).encode()
        self.add(start, "start", "long", fields={"state": steps[0] - 1, "tag": tag}, **fields)
        for step in steps:
            start += 0.1
            self.add(start, "step", "long", fields={"state": step}, **fields)
            if verdict:
                saved = {"state": step, "tag": tag}
                self.add(start + 0.01, "verdict", "long", text=verdict, fields=saved)
        for kind in (ending, "postrun") if ending else ():
            self.add(start + 0.02, kind, "long", **fields)
        return self


@pytest.mark.parametrize(
    ("steps", "rules"),
    [([2, 3], set()), ([3], {"skipped step"}), ([1, 2, 3], {"repeated step", "lost checkpoint"})],
)
def test_a_job_resumes_where_it_has_yielded(steps, rules):
    assert Slices().slice(0, [1], "yield").slice(0.3, steps, "end").check() == rules


@pytest.mark.parametrize("verdict", ["continue", "lost"])
def test_a_death_repeats_only_the_steps_that_redis_has_not_confirmed(verdict):
    history = Slices().slice(0, [1], None, verdict=verdict).kill(0.2, "main")
    history.slice(0.3, [1, 2, 3], "end", "w2")
    expect(history, "lost checkpoint", unless=verdict == "lost")


def test_a_step_is_saved_unless_redis_does_not_answer():
    history = Slices().slice(0, [1, 2, 3], "end", verdict=None)
    assert history.check() == {"unsaved step"}
    assert not history.add(0.11, "unanswered", "long", worker="w1").check()


def test_a_yield_explains_only_one_more_run():
    history = Slices().slice(0, [1], "yield").slice(0.3, [2, 3], "end")
    history.add(1, "start", "long", worker="w2", fields={"state": 3})
    assert history.check() == {"G2 double run"}


def test_a_yield_is_no_result():
    assert Slices().slice(0, [1], "yield").check() == {"G1 result"}
    assert Slices(result="PENDING").slice(0, [1], "yield").check() == {"G1 lost after its start"}


def test_a_job_that_yields_publishes_its_callbacks_once():
    history = Slices().slice(0, [1], "yield").slice(0.3, [2, 3], "end").add(0.6, "success", "long")
    assert not history.check()
    assert history.add(0.13, "success", "long").check() == {"one ending"}


@pytest.mark.parametrize("time", [0.05, 0.15])
def test_a_job_takes_no_step_after_the_checkpoint_that_follows_its_cancel(time):
    history = Slices({"behavior": "cancel"}, "REVOKED").slice(0, [1, 2], "cancelled")
    expect(history.add(time, "cancel", "long"), "cancel", unless=time > 0.11)


def test_a_job_stops_when_redis_says_that_it_is_cancelled():
    history = Slices({"behavior": "cancel"}).slice(0, [1, 2, 3], "end", verdict="cancel")
    assert history.check() == {"cancel"}


def test_an_ignored_cancel_is_found_in_any_run_of_a_job():
    history = Slices({"behavior": "cancel"}, "REVOKED").slice(0, [1, 2], "yield", verdict="cancel")
    assert history.slice(0.3, [3], "cancelled", verdict="cancel").check() == {"cancel"}


def test_a_cancelled_job_ends_as_revoked():
    history = Slices({"behavior": "cancel"}, "DELETED").slice(0, [1], "cancelled")
    assert history.check() == {"cancel"}
    assert Slices({"expires": 5}, "REVOKED").slice(0, [1], "cancelled").check() == {"cancel"}


@pytest.mark.parametrize("group", ["a", "b"])
def test_no_job_of_a_group_runs_between_two_slices(group):
    history = Slices({"tenant": "a", "priority": 1}, sharing="groups")
    history.slice(0, [1], "yield").slice(0.4, [2, 3], "end")
    history.publish("urgent", tenant=group).run("urgent", 0.2, 0.3)
    expect(history, "G4 slices", unless=group == "b")


@pytest.mark.parametrize("acks", ["early", "late"])
def test_a_lost_lease_costs_a_job_its_position_only_if_it_is_not_requeued(acks):
    history = Slices({"tenant": "a", "acks": acks}, sharing="groups", lost_job_grace=12)
    history.slice(0, [1], "yield").cut(0.11, 5).slice(5.2, [2, 3], "end", "w2")
    history.publish("next", tenant="a").run("next", 4, 4.1, "w2")
    expect(history, "G4 order", unless=acks == "early")


def test_a_job_keeps_its_unique_key_between_two_slices():
    fields = {"task": "exclusive", "has_errback": False}
    history = Slices(fields).slice(0, [1], "yield").slice(0.4, [2, 3], "end")
    assert history.publish("b", **fields).run("b", 0.2, 0.3).check() == {"unique overlap"}


def test_a_job_that_resumes_counts_toward_a_concurrency_but_not_toward_a_rate():
    history = Slices(limit=Limit("queue", to=1)).slice(0, [1], "yield").slice(0.3, [2, 3], "end")
    assert not history.publish("b").run("b", 0.15, 0.2).check()
    assert history.publish("c").run("c", 0.25, 0.4).check() == {"G5 concurrency"}
    history = Slices(limit=Limit("queue", rate=1)).slice(0, [1], "yield")
    assert not history.run_many(4, 0.15, 0.01).slice(0.3, [2, 3], "end").check()
    assert history.run_many(1, 0.25, 0.01).check() == {"G5 rate"}


@pytest.mark.parametrize("to", [1, 2])
def test_a_job_keeps_its_permit_of_a_task_limit_between_two_slices(to):
    history = Slices({"task": "limited"}, limit=Limit("task", to=to))
    history.slice(0, [1], "yield").slice(0.4, [2, 3], "end")
    history.publish("b", task="limited").run("b", 0.2, 0.3)
    assert history.check() == ({"G5 slices", "void state"} if to == 1 else set())


@pytest.mark.parametrize(("steps", "rules"), [([1, 2, 3], set()), ([2, 3], {"void state"})])
def test_a_job_starts_over_after_another_has_had_its_lock(steps, rules):
    history = Slices({"task": "limited"}, limit=Limit("task", to=1))
    history.slice(0, [1], None).kill(0.15, "main").slice(0.4, steps, "end", "w2")
    assert history.publish("b", task="limited").run("b", 0.2, 0.3, worker="w2").check() == rules


def test_a_run_ends_when_it_learns_that_its_job_was_requeued():
    assert Slices().slice(0, [1, 2, 3], "end", verdict="requeued").check() == {"G2 copies"}
