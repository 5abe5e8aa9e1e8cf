"""The command that shows all in a browser."""

from __future__ import annotations

import os
from typing import Any

import click

from celery_strategies.cli.output import HOST
from celery_strategies.errors import StrategiesError

#: The environment variable with the password, which a command line would show to others.
PASSWORD = "CELERY_WEB_PASSWORD"
LOCAL = ("127.0.0.1", "localhost", "::1")


@click.command()
@click.option("--port", metavar="N", default=5555, show_default=True, help="The port to serve on.")
@HOST
@click.option("--read-only", is_flag=True, help="Let nobody change anything.")
@click.option("--arguments", is_flag=True, help="Show the arguments of tasks.")
@click.option("--user-header", metavar="NAME", help="The header in which a proxy names the user.")
@click.option(
    "--history",
    default="strategies-web.db",
    show_default=True,
    metavar="FILE",
    help="Where it keeps its history.",
)
@click.pass_obj
def web(
    obj: Any,
    port: int,
    host: str,
    read_only: bool,
    arguments: bool,
    user_header: str | None,
    history: str,
) -> None:
    """Show in a browser who waits, who runs, and why."""
    try:
        import waitress

        from celery_strategies.web import access, create_app
    except ImportError:
        raise StrategiesError("the dashboard needs `pip install flask waitress`") from None

    secret = os.environ.get(PASSWORD)
    who: access.Who = access.local
    if user_header:
        who = access.header(user_header)
    elif secret:
        who = access.password(secret)
    elif host not in LOCAL:
        problem = f"{host} lets others in: set a password in {PASSWORD}"
        raise StrategiesError(f"{problem}, or name a proxy's --user-header")
    application = create_app(obj.app, history, who, read_only, arguments)
    application.extensions["sampler"].start()
    try:
        server = waitress.create_server(application, host=host, port=port, threads=8, ident=None)
    except OSError as error:
        raise StrategiesError(f"cannot listen on {host}:{port}: {error.strerror}") from None
    click.echo(f"http://{host}:{port}/")
    server.run()
