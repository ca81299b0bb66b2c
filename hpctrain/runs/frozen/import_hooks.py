"""Makes Python read frozen source files in place of the present ones, and starts the script.

Every module keeps its path, so `__file__`, `sys.path` and ordinary `open` calls do not change.

This module imports only the standard library; see startup/sitecustomize.py.
"""

from __future__ import annotations

import io
import linecache
import os
import pkgutil
import runpy
import sys
import threading
import traceback
import warnings  # noqa: F401 - without it, Python prints a warning's line from the present file
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from types import CodeType, ModuleType, TracebackType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpctrain.runs.frozen.archive import FrozenCode

_LOADERS = (
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)


def add_startup_hook() -> None:
    """Make the Python programs that this process starts run our sitecustomize.py first."""
    startup = os.path.join(os.path.dirname(__file__), "startup")
    search_path = os.environ.get("PYTHONPATH", "")
    if not search_path.startswith(startup):
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (startup, search_path)))


def get_active_code() -> FrozenCode | None:
    """Return the frozen code that this process runs, or None."""
    # A global variable would not do, because sitecustomize loads its own copy of this module.
    codes = (getattr(finder, "hpctrain_frozen_code", None) for finder in sys.meta_path)
    return next(filter(None, codes), None)


def install_hooks(code: FrozenCode) -> None:
    """Make all later imports, tracebacks and `inspect` calls use the frozen source."""
    if get_active_code():
        return

    def make_finder(path: str) -> _FolderFinder:
        if not isinstance(path, str) or code.resolve(path) not in code.folders:
            raise ImportError("not a frozen folder")
        return _FolderFinder(path, code)

    sys.path_hooks.insert(0, make_finder)
    for path in list(sys.path_importer_cache):
        if code.resolve(path) in code.folders:
            del sys.path_importer_cache[path]
    sys.meta_path.append(_AddedModuleFinder(code))
    pkgutil.iter_importer_modules.register(_FolderFinder, _FolderFinder.iter_modules)  # type: ignore[attr-defined]
    _redirect_source_reads(code)
    _replace_exception_printers()


def redirect_main_script(resolve: Callable[[str], str]) -> None:
    """Make `python SCRIPT` load the script through `runpy`. Call it while Python starts.

    Python first offers the script's path to the path hooks, since it may be a zip application. If
    one accepts, Python runs that finder's `__main__` and never opens the file.

    Args:
        resolve: Returns the real path of a file.
    """
    script = resolve(sys.argv[0])

    def accept_script(path: str) -> _MainScript:
        if resolve(path) != script:
            raise ImportError("not the main script")
        sys.path_hooks.remove(accept_script)
        return _MainScript(path, os.path.dirname(script))

    sys.path_hooks.insert(0, accept_script)


def observe_main_module(on_exit: Callable[[SystemExit], None]) -> None:
    """Report the `SystemExit` that ends `python -m` or a redirected script.

    Python has no hook for that, but it starts both by calling one function of `runpy`.
    """
    run_main = runpy._run_module_as_main  # type: ignore[attr-defined]

    def run_and_observe(*arguments: object) -> None:
        runpy._run_module_as_main = run_main  # type: ignore[attr-defined]
        try:
            run_main(*arguments)
        except SystemExit as request:
            on_exit(request)
            raise
        except BaseException as error:
            error.__traceback__ = _skip_startup_frames(error.__traceback__)
            raise

    runpy._run_module_as_main = run_and_observe  # type: ignore[attr-defined]


class _FolderFinder(FileFinder):
    """Finds the modules that a folder had when it was frozen."""

    def __init__(self, path: str, code: FrozenCode) -> None:
        super().__init__(path, *_LOADERS)
        self._code = code

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        """Look for a package, an extension, a module and a namespace, in Python's order."""
        code = self._code
        name = fullname.rpartition(".")[2]
        stem = os.path.join(self.path, name)
        present = super().find_spec(fullname, target)
        if present and isinstance(present.loader, machinery.ExtensionFileLoader):
            is_package = present.submodule_search_locations is not None
            if is_package or not code.has_file(f"{stem}/__init__.py"):
                return present
        entry = os.path.join(code.resolve(self.path), name)
        folder = code.links.get(entry, entry)
        if folder in code.folders and code.has_file(f"{stem}/__init__.py"):
            return spec_from_file_location(fullname, f"{stem}/__init__.py")
        # A module that existed at submission, but was not frozen, is imported as it is now.
        skipped = code.skipped & {entry, f"{entry}.py", f"{folder}/__init__.py"}
        if skipped and present and present.loader:
            return present
        if code.has_file(f"{stem}.py"):
            return spec_from_file_location(fullname, f"{stem}.py")
        if folder in code.folders:
            namespace = ModuleSpec(fullname, None)
            namespace.submodule_search_locations = [stem]
            return namespace
        # Source files that were added later are left to `_AddedModuleFinder`.
        was_added = present and isinstance(present.loader, SourceFileLoader)
        return None if was_added else present

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """List the modules for `pkgutil`, with which programs discover their plugins."""
        code = self._code
        folder = code.resolve(self.path)
        entries = os.listdir(folder) if os.path.isdir(folder) else []
        frozen = (path.rpartition(os.sep) for path in (*code.files, *code.folders, *code.links))
        entries += [name for parent, _, name in frozen if parent == folder]
        for name in sorted({entry.partition(".")[0] for entry in entries} - {"", "__init__"}):
            if (spec := self.find_spec(name)) and spec.loader:
                yield prefix + name, spec.submodule_search_locations is not None


class _AddedModuleFinder:
    """Finds a module that was added to a frozen folder, for example because the job generated it.

    It is asked last, so that a new file never hides a module that the submitted code imported.
    """

    def __init__(self, code: FrozenCode) -> None:
        self.hpctrain_frozen_code = code

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        search_path = sys.path if path is None else path
        for entry in search_path:
            finder = sys.path_importer_cache.get(entry or os.getcwd())
            if not isinstance(finder, _FolderFinder):
                continue
            # The base class looks at the present files.
            if spec := FileFinder.find_spec(finder, fullname, target):
                return spec
        return None


class _MainScript:
    """The finder and loader of a `__main__` that runs the script as `python SCRIPT` would."""

    def __init__(self, path: str, folder: str) -> None:
        self._path = path
        self._folder = folder

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname != "__main__":
            return None
        return ModuleSpec(fullname, self, origin=self._path)  # type: ignore[arg-type]

    def get_code(self, fullname: str) -> CodeType:
        return compile("__loader__.run_script()", "<hpctrain>", "exec", dont_inherit=True)

    def run_script(self) -> None:
        # Python has put the script itself on the search path, where its folder belongs.
        sys.path[:1] = [] if getattr(sys.flags, "safe_path", False) else [self._folder]
        sys.path_importer_cache[self._path] = None
        loader = SourceFileLoader("__main__", self._path)
        variables = vars(sys.modules["__main__"])
        # multiprocessing and Lightning recognize a script by its lack of a spec.
        variables.update(__spec__=None, __package__=None, __loader__=loader)
        program = compile(loader.get_data(self._path), self._path, "exec", dont_inherit=True)
        try:
            exec(program, variables)
        finally:
            with suppress(Exception):
                # Python also flushes stdout before it prints a traceback or runs exit handlers.
                sys.stdout.flush()


def _redirect_source_reads(code: FrozenCode) -> None:
    """Patch the functions through which Python reads source files.

    The loader's class itself is patched, because `spec_from_file_location` and editable
    installations create loaders without asking a finder.
    """
    original_get_code = SourceFileLoader.get_code
    original_get_data = SourceFileLoader.get_data
    original_open_code = io.open_code
    original_updatecache = linecache.updatecache

    def read_source(path: str) -> bytes:
        # This lazy entry tells `inspect` that there is source even if the file was deleted.
        linecache.cache.setdefault(path, (lambda: decode_source(code.read_file(path)),))
        return code.read_file(path)

    def get_code(self: SourceFileLoader, fullname: str) -> CodeType | None:
        path = os.fspath(self.path)
        if not code.has_file(path):
            return original_get_code(self, fullname)
        # A .pyc file belongs to the present source, so none is read or written.
        return self.source_to_code(self.get_data(path), path)

    def get_data(self: SourceFileLoader, path: str) -> bytes:
        path = os.fspath(path)
        return read_source(path) if code.has_file(path) else original_get_data(self, path)

    def open_code(path: str) -> Any:
        # A spawned worker reads the main script through `io.open_code`.
        return io.BytesIO(read_source(path)) if code.has_file(path) else original_open_code(path)

    def updatecache(filename: str, module_globals: Any = None) -> list[str]:
        if not isinstance(filename, str) or not code.has_file(filename):
            return original_updatecache(filename, module_globals)
        try:
            text = decode_source(code.read_file(filename))
        except (SyntaxError, UnicodeDecodeError):
            return []
        lines = [f"{line}\n" for line in text.removesuffix("\n").split("\n")]
        # An entry without a modification time is never compared with the present file.
        linecache.cache[filename] = (len(text), None, lines, filename)
        return lines

    SourceFileLoader.get_code = get_code  # type: ignore[assignment, method-assign]
    SourceFileLoader.get_data = get_data  # type: ignore[assignment, method-assign]
    io.open_code = open_code
    linecache.updatecache = updatecache


def _replace_exception_printers() -> None:
    """Replace Python's built-in printers of tracebacks, which read the present files."""
    for module, name, printer in (
        (sys, "excepthook", _print_exception),
        (sys, "unraisablehook", _print_ignored_exception),
        (threading, "excepthook", _print_thread_exception),
    ):
        # Python keeps each default hook as `__NAME__`. A hook that someone else has set stays.
        if getattr(module, name) is getattr(module, f"__{name}__"):
            setattr(module, name, printer)
        # Replace the default hook too, because a script's own hook usually ends by calling it.
        setattr(module, f"__{name}__", printer)


def _print_exception(
    kind: type[BaseException], error: BaseException | None, trace: TracebackType | None
) -> None:
    traceback.print_exception(kind, error, _skip_startup_frames(trace))


def _skip_startup_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return a traceback without the frames that started the main script."""
    entry = trace
    while entry and entry.tb_frame.f_code is not _MainScript.run_script.__code__:
        entry = entry.tb_next
    return entry.tb_next if entry else trace


def _print_thread_exception(failure: threading.ExceptHookArgs) -> None:
    if failure.exc_type is not SystemExit:
        thread = failure.thread or threading.current_thread()
        print(f"Exception in thread {thread.name}:", file=sys.stderr)
        _print_exception(failure.exc_type, failure.exc_value, failure.exc_traceback)


def _print_ignored_exception(failure: Any, builtin_hook: Any = sys.__unraisablehook__) -> None:
    if sys.is_finalizing():
        # `traceback` cannot import its dependencies during shutdown
        builtin_hook(failure)
        return
    subject = "" if failure.object is None else f" {failure.object!r}"
    print(f"{failure.err_msg or 'Exception ignored in'}:{subject}", file=sys.stderr)
    _print_exception(failure.exc_type, failure.exc_value, failure.exc_traceback)
