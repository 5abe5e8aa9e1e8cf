"""The copies of a job find each other's marks in their partition."""

from __future__ import annotations

from tests.worker.execution.test_copies import Scene


def test_a_job_that_runs_twice_publishes_its_step_to_another_partition_once(
    app, cluster, map_queues, make_worker, log
):
    map_queues(jobs="a", steps="b")
    scene = Scene(app, make_worker, log)
    scene.start_twice(scene.job | scene.step("next"))
    scene.end(scene.second)
    scene.end(scene.first)
    assert scene.read() == ["next"]
