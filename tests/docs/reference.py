"""Write the reference pages that come from the code: ``python -m tests.docs.reference``.

They are committed as plain Markdown, so that they can be read without building the site.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable, Iterator, Sequence
from pkgutil import resolve_name
from textwrap import dedent

import click
from celery.bin.worker import worker

from celery_strategies.admin.exporter import HISTOGRAMS, METRICS
from celery_strategies.cli import strategies
from celery_strategies.upstream.patches import OPTION_GROUP, add_worker_options
from tests.support.worker import ROOT

REFERENCE = ROOT / "docs" / "reference"
MARK = "<!-- The rest is written by `python -m tests.docs.reference`. -->"
PUBLIC_NAMES = {
    "Setup and tenants": "setup OutgoingJob Tenant tenant current_tenant tenant_middleware publish",
    "Tasks": "limit limits_concurrency settle_cost Backoff unique debounce checkpointed checkpoint "
    "last_checkpoint lifespan fencing_token",
    "Jobs and queues": "Client JobSelector JobState Backlog",
    "Topics and consumers": "topics.EventBus StrategyConsumerMixin",
    "Testing": "testing.Worker testing.Attempt",
    "Exceptions": "StrategiesError ImproperlyConfigured FairShareError LimitError UniqueKeyError CheckpointError "
    "admin.JobNotFoundError JobInterrupted JobYielded JobCancelled",
}
#: The main values that the client takes and returns. The page names only their attributes.
CLIENT_VALUES = (
    "Job JobFailure JobPage OperationResult CancelResult Retention RollbackResult RemovalResult"
)
#: Members that only the package itself or Kombu uses.
INTERNAL_MEMBERS = re.compile(
    r"\w+\._.*|Client\.store|Job\.(has_expired|stored)|JobSelector\.\w+|StrategyConsumerMixin\.(?!run$)\w+"
)
#: The introductions explain these once.
COMMON_OPTIONS = ("--queue", "--tenant", "--task", "--json", "-n", "--force", "--dry-run")
COMMON_PARAMETERS = ("dry_run:", "on_progress:", "task_id:")
#: Parameters, errors and results that the signature or the first sentence makes plain.
OBVIOUS = re.compile(
    r"app: The Celery app.*|queue: The queue name\.|task_ids: The ids of the jobs\."
    r"|(ImproperlyConfigured|ValueError): [^,]* (invalid|out of range)\."
    r"|Returns: (A decorator|A context manager|The function, unchanged).*",
)
#: The page has only their first paragraph, because a guide, a command or another name has the rest.
SUMMARIZED = re.compile(
    r"limits_concurrency|EventBus\.(declare|unsubscribe)|StrategyConsumerMixin\.run"
    r"|Client\.(?!(get_backlog|get_jobs?|get_position|cancel|set_limit)$)\w+"
)
#: The page only names their attributes, which the options of ``jobs`` or the testing guide explain.
NAMES_ONLY = ("JobSelector", "Attempt")
#: For these names, a link to the guide replaces the explanation between the summary and the parameters.
GUIDES = {
    "setup": "settings.md",
    "tenant": "../guides/tenants.md",
    "tenant_middleware": "../guides/django.md#take-the-tenant-from-the-request",
    "settle_cost": "../guides/rate-limits.md#settle-the-real-cost",
    "Backoff": "../guides/rate-limits.md#back-off-when-an-api-answers-429",
    "unique": "../guides/unique.md",
    "debounce": "../guides/unique.md#run-once-after-the-calls-stop",
    "checkpointed": "../guides/long-jobs.md#what-you-can-loop-over",
    "last_checkpoint": "../guides/long-jobs.md#guard-against-a-second-run",
    "fencing_token": "../guides/order.md#fencing-tokens",
    "Client.get_jobs": "../guides/client.md#find-rows-whose-job-is-gone",
    "Client.cancel": "../operate/jobs.md#cancel-a-job",
    "Worker.start": "../guides/testing.md#concurrency-limits",
    "Worker": "../guides/testing.md",
}


def render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def render_docstring(text: str) -> Iterator[str]:
    """Yield the paragraphs of a docstring as Markdown. Examples are left to the guides, where they are run."""
    text = re.sub(r":\w+:`~?", "`", text).replace("``", "`")
    for paragraph in re.split(r"\n\n(?=\S)", text):
        title, _, body = paragraph.partition(":\n")
        if title in ("Args", "Attributes", "Raises"):
            items = (" ".join(item.split()) for item in re.split(r"\n(?=\S)", dedent(body)))
            prefix = "- Raises " if title == "Raises" else "- "
            yield "\n".join(
                re.sub(r"^([^:]+):", rf"{prefix}`\1`:", item)
                for item in items
                if title == "Attributes"
                or not (item.startswith(COMMON_PARAMETERS) or OBVIOUS.fullmatch(item))
            )
        elif title not in ("Example", "Examples") and not OBVIOUS.fullmatch(
            " ".join(paragraph.split())
        ):
            yield re.sub(r"\n(?!- ) *", " ", paragraph).strip()


def render_signature(name: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Return a call with the function's parameters and defaults."""
    for node in ast.walk(function.args):
        if isinstance(node, ast.arg):
            node.annotation = None
    parameters = re.sub(r"^(self|cls)\b(, )?", "", ast.unparse(function.args))
    prefix = "await " if isinstance(function, ast.AsyncFunctionDef) else ""
    return f"**`{prefix}{name}({parameters})`**"


def describe(name: str, node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> list[str]:
    """Return the paragraphs of a docstring that other pages do not repeat."""
    summary, *rest = render_docstring(ast.get_docstring(node))
    if name in NAMES_ONLY:
        names = ", ".join(re.findall(r"(?m)^- (`\w+`)", "\n".join(rest)))
        errors = [each for each in rest if each.startswith("- Raises")]
        return [summary, f"Attributes: {names}.", *errors]
    if name in GUIDES:
        rest = [each for each in rest if each.startswith(("- `", "- Raises", "Returns:"))]
        return [f"{summary} [Read more]({GUIDES[name]}).", *rest]
    return [summary] if SUMMARIZED.fullmatch(name) else [summary, *rest]


def render_class(node: ast.ClassDef) -> Iterator[str]:
    """Yield a class's constructor, docstring, attributes and methods."""
    attributes, methods = [], []
    for member in node.body:
        match member:
            case ast.FunctionDef(name="__init__"):
                yield render_signature(node.name, member)
            case ast.FunctionDef(name=name) if not INTERNAL_MEMBERS.fullmatch(
                f"{node.name}.{name}"
            ):
                text = describe(f"{node.name}.{name}", member)
                if any("property" in ast.unparse(each) for each in member.decorator_list):
                    attributes.append(f"- `{name}`: {text[0]}")
                else:
                    methods += [render_signature(f"{node.name}.{name}", member), *text]
            case ast.Assign(targets=[ast.Name(id=name)]) if name.isupper():
                attributes.append(f"- `{name}`")
    yield from (*describe(node.name, node), "\n".join(attributes), *methods)


def describe_value(name: str) -> list[str]:
    value = resolve_name(f"celery_strategies.admin.{name}")
    properties = [key for key, member in vars(value).items() if isinstance(member, property)]
    keys = (*inspect.get_annotations(value), *properties)
    attributes = ", ".join(
        f"`{key}`" for key in keys if not INTERNAL_MEMBERS.fullmatch(f"{name}.{key}")
    )
    return [f"`admin.{name}`", next(render_docstring(inspect.getdoc(value))), attributes]


def get_path(name: str) -> str:
    """Return the import path of a public name. The colon tells the decorator ``unique`` from the package."""
    return ":".join(f"celery_strategies.{name}".rsplit(".", 1))


def render_python() -> Iterator[str]:
    for title, names in PUBLIC_NAMES.items():
        yield f"## {title}"
        for name in names.split():
            yield f"### {name}"
            [node] = ast.parse(inspect.getsource(resolve_name(get_path(name)))).body
            if isinstance(node, ast.ClassDef):
                yield from render_class(node)
            else:
                yield render_signature(name, node)
                yield from describe(name, node)
    yield "## Other values of the client"
    yield render_table(
        ["Class", "Meaning", "Attributes"], map(describe_value, CLIENT_VALUES.split())
    )


def render_options(command: click.Command, params: Iterable[click.Parameter]) -> list[str]:
    records = (
        param.get_help_record(click.Context(command))
        for param in params
        if isinstance(param, click.Option) and param.opts[-1] not in COMMON_OPTIONS
    )
    return [f"- `{name}`: {' '.join(text.split())}" for name, text in filter(None, records)]


def render_group(group: click.Group, prefix: str = "") -> Iterator[str]:
    """Yield a group's commands. The options that they all have are listed once."""
    context = click.Context(group)
    commands = {name: group.get_command(context, name) for name in group.list_commands(context)}
    options = {name: render_options(each, each.params) for name, each in commands.items()}
    first, *others = options.values()
    shared = [line for line in first if all(line in lines for lines in others)]
    if shared:
        yield from ("All of its commands take these options:", "\n".join(shared))
    for name, command in commands.items():
        yield f"## {prefix}{name}"
        common = [
            f"[{each.opts[-1]}]" for each in command.params if each.opts[-1] in COMMON_OPTIONS
        ]
        if usage := [*command.collect_usage_pieces(context)[1:], *common]:
            yield f"**`{prefix}{name} {' '.join(usage)}`**"
        yield from render_docstring(inspect.cleandoc(command.help).replace("\b", ""))
        yield "\n".join(line for line in options[name] if line not in shared)
        if isinstance(command, click.Group):
            yield from render_group(command, f"{name} ")


def render_commands() -> Iterator[str]:
    add_worker_options()
    ours = [each for each in worker.params if getattr(each, "help_group", None) == OPTION_GROUP]
    yield from ("## Options of celery worker", "\n".join(render_options(worker, ours)))
    yield from render_group(strategies)


def render_metrics() -> Iterator[str]:
    rows = [
        [f"`celery_strategies_{name}`", ", ".join(map("`{}`".format, labels)), description]
        for name, (description, labels, _) in {**METRICS, **HISTOGRAMS}.items()
    ]
    yield render_table(["Metric", "Labels", "Description"], rows)


RENDERERS = {
    "python.md": render_python,
    "commands.md": render_commands,
    "metrics.md": render_metrics,
}


def render_page(name: str) -> str:
    """Return a page's own introduction, followed by what comes from the code."""
    introduction = (REFERENCE / name).read_text().partition(MARK)[0].strip()
    return "\n\n".join([introduction, MARK, *filter(None, RENDERERS[name]())]) + "\n"


if __name__ == "__main__":
    for page in RENDERERS:
        (REFERENCE / page).write_text(render_page(page))
