"""Let an app reach a spawned process, whatever callables its ``strategies_*`` settings hold.

A process that is spawned instead of forked, as on macOS, receives a pickled copy of the app. ``pickle`` stores a
function by its name, and so refuses ``setup(app, tenant=lambda job: ...)``. Here, such a function is stored as its code
and the name of its module. It then sees the globals of that module in the new process, as a named function would.

Some callables cannot be copied at all, such as an object that holds a lock. The new process then imports the module
that creates the app, and takes the callable from there.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from importlib import import_module
from operator import attrgetter
from types import CellType, CodeType, FunctionType
from typing import Any

import cloudpickle
from celery import Celery, current_app

from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.settings import read_settings
from celery_strategies.upstream.app import unwrap_app

#: What a function has besides its code, its globals and its closure.
FUNCTION_ATTRIBUTES = ("__name__", "__qualname__", "__module__", "__defaults__", "__kwdefaults__")


def make_picklable(app: Celery) -> None:
    """Make ``pickle`` use :func:`dumps` for an app, whenever a setting of this package holds a callable."""

    def reduce(protocol: int) -> object:
        if _find_callables(app):
            return pickle.loads, (dumps(app, app),)
        return type(app).__reduce_ex__(app, protocol)

    vars(app)["__reduce_ex__"] = reduce


def dumps(value: object, app: Celery) -> bytes:
    """Pickle an app, or a part of its configuration. ``pickle.loads`` reads the result."""
    return _SettingsPickler(app).dumps(value)


def _find_callables(app: Celery) -> dict[int, str]:
    """Return the field of ``Settings`` that holds each callable, by the callable's ``id()``."""
    settings = vars(read_settings(app.conf)[0])
    return {id(value): name for name, value in settings.items() if callable(value)}


class LazyCallable:
    """Stands for the callable of a setting in a spawned process, and loads it at the first call.

    To load it along with the app would import the project's modules before Celery has prepared the process. Their tasks
    would then be bound to another app than the one that runs the jobs.
    """

    def __init__(self, load: Callable[[], Callable[..., object]]) -> None:
        self._load = load

    @cached_property
    def _callable(self) -> Callable[..., object]:
        return self._load()

    def __call__(self, *args: object) -> object:
        return self._callable(*args)

    def __reduce__(self) -> tuple[object, ...]:
        return LazyCallable, (self._load,)


class _Pickler(cloudpickle.CloudPickler):
    """Like cloudpickle, but leaves out the globals of a function whose module the other process can import."""

    def __init__(self, app: Celery) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file)
        self.app = app

    def dumps(self, value: object) -> bytes:
        """Return a pickled value. Call this only once."""
        self.dump(value)
        return self._file.getvalue()

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, FunctionType) and not _is_found_by_name(value):
            module = value.__globals__.get("__name__", "")
            if _is_importable(module) and vars(sys.modules[module]) is value.__globals__:
                attributes = {name: getattr(value, name) for name in FUNCTION_ATTRIBUTES}
                arguments = module, value.__code__, value.__closure__
                return _build_function, arguments, (vars(value), attributes)
        return super().reducer_override(value)


class _CallablePickler(_Pickler):
    """Pickles the callable of one setting. If that refers to the app, it gets the app of the other process."""

    def reducer_override(self, value: Any) -> Any:
        if value is self.app:
            return _get_current_app, ()
        return super().reducer_override(value)


class _SettingsPickler(_Pickler):
    """Pickles an app, with a :class:`LazyCallable` in place of each callable in the settings of this package."""

    def __init__(self, app: Celery) -> None:
        super().__init__(app)
        self._callables = _find_callables(app)

    def reducer_override(self, value: Any) -> Any:
        if value is self.app:
            return value.__reduce__()
        if id(value) not in self._callables:
            return super().reducer_override(value)
        try:
            load = partial(pickle.loads, _CallablePickler(self.app).dumps(value))
        except Exception as error:  # Pickling raises many kinds.
            name = self._callables[id(value)]
            if not (places := _find_places(self.app)):
                raise _cannot_pass(name, "no module has the app as a global variable") from error
            load = partial(_import_setting, places, name)
        return LazyCallable, (load,)


def _is_found_by_name(function: FunctionType) -> bool:
    """Return whether a function is stored by its name. cloudpickle never does that for the main script."""
    try:
        found = attrgetter(function.__qualname__)(sys.modules[function.__module__])
    except (AttributeError, KeyError):
        return False
    return found is function and function.__module__ != "__main__"


def _is_importable(module: str) -> bool:
    """Return whether a spawned process can have a module. It runs the main script again, but no ``__main__.py``."""
    file = getattr(sys.modules.get(module), "__file__", None)
    return isinstance(file, str) and not file.endswith("__main__.py")


def _find_places(app: Celery) -> dict[str, str]:
    """Return the name of the global variable that holds an app, for each of the project's modules that has one."""
    return {
        module: variable
        for module, contents in sys.modules.copy().items()
        for variable, value in getattr(contents, "__dict__", {}).copy().items()
        if value is app and not module.startswith("celery.") and _is_importable(module)
    }


def _cannot_pass(name: str, reason: str) -> ImproperlyConfigured:
    return ImproperlyConfigured(
        f"strategies_{name} cannot be pickled for a spawned process, and {reason}: "
        "use an import path such as 'proj.module:function'"
    )


# The spawned process calls these.


def _build_function(
    module: str, code: CodeType, closure: tuple[CellType, ...] | None
) -> FunctionType:
    return FunctionType(code, vars(import_module(module)), closure=closure)


def _get_current_app() -> Celery:
    return unwrap_app(current_app)


def _import_setting(places: Mapping[str, str], name: str) -> Callable[..., object]:
    """Return the callable of a setting, from the app that the modules create in this process."""
    # All are imported first, because one module may create the app, and another may configure it.
    apps = [getattr(import_module(module), variable, None) for module, variable in places.items()]
    for app in filter(None, apps):
        value = getattr(read_settings(app.conf)[0], name)
        if callable(value) and not isinstance(value, LazyCallable):
            return value
    raise _cannot_pass(name, f"importing {', '.join(places)} does not set it")
