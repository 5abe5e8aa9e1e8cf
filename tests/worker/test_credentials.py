"""Credential providers, which Kombu has from version 5.6 on."""

from __future__ import annotations

from tests.support.waiting import wait_until


def test_a_credential_provider_may_depend_on_the_app(
    start_redis, app, start_worker, send, log, tmp_path
):
    server, token = start_redis(keep=False), tmp_path / "token"

    def rotate(password):
        token.write_text(password)
        server.client.execute_command(
            "ACL", "SETUSER", "worker", "on", "resetpass", f">{password}", "~*", "&*", "+@all"
        )
        server.client.execute_command("CLIENT", "KILL", "USER", "worker")

    def is_sidecar_connected():
        return any(
            client["user"] == "worker" and "t" in client["flags"]
            for client in server.client.client_list()
        )

    rotate("one")
    app.conf.broker_url = server.url
    worker = start_worker(
        project="tests.worker.credentials_project",
        broker_url=f"{server.url}?credential_provider=tests.worker.credentials_project.TokenProvider",
        token_file=str(token),
    )
    wait_until(is_sidecar_connected, "the sidecar has connected")
    rotate("two")
    wait_until(is_sidecar_connected, "the sidecar has connected again")
    send("a", countdown=0.2)  # Only the sidecar promotes a scheduled job.
    assert log.wait(1) == ["a"]
    assert "sidecar process exited" not in worker.log()
