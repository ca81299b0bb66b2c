"""Prepares a Python process of a job or of `hpctrain run`, and runs any other sitecustomize.

Every Python process of the job, even one without hpctrain, runs this file to use the frozen code
(the source snapshot taken at submission). Only a rank's own program imports the package, which also
installs signal handlers.
"""

import faulthandler
import importlib.util
import os
import signal
import sys
from functools import lru_cache
from types import ModuleType

_FOLDER = os.path.dirname(__file__)
_STDERR_DESCRIPTOR = 2
_EXIT_INTERNAL = 70
_EXIT_RETRY = 71
_OLDEST_PYTHON = (3, 10)
"""An older interpreter belongs to a tool of the system, and is left alone."""


@lru_cache(maxsize=None)  # noqa: UP033 - older interpreters lack `cache`
def _load_module(name: str) -> ModuleType:
    """Load a module of the parent folder without its package."""
    path = os.path.join(os.path.dirname(_FOLDER), name + ".py")
    spec = importlib.util.spec_from_file_location("_hpctrain_frozen_" + name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _use_frozen_code(path: str) -> None:
    """Install the import hooks, or end the process.

    After an exception, Python would go on and run the present code.
    """
    try:
        code = _load_module("archive").FrozenCode(path)
        hooks = _load_module("import_hooks")
        hooks.install_hooks(code)
        if code.has_file(sys.argv[0]):
            hooks.redirect_main_script(code.resolve)
    except Exception as error:
        sys.stderr.write("hpctrain: " + str(error) + "\n")
        sys.stderr.flush()
        default_code = _EXIT_RETRY if isinstance(error, OSError) else _EXIT_INTERNAL
        os._exit(getattr(error, "exit_code", default_code))


def _observe_program() -> None:
    """Install hooks that record how a rank's program ends, even if its first import fails."""
    if os.environ.get("HPCTRAIN_STALL", "0") != "0":
        # The job script ends a silent program with this signal.
        faulthandler.register(signal.SIGUSR2, file=_STDERR_DESCRIPTOR, chain=True)
    if not importlib.util.find_spec("hpctrain"):
        # `hpctrain run` has blocked SIGUSR1, which would never reach the script's own handler.
        if "HPCTRAIN_SIGNAL_HELD" in os.environ:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # child programs inherit this
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
        return
    # Importing the package also unblocks SIGUSR1, for which the script may have its own handler.
    from hpctrain.transport.failure_detection.failure_reports import (
        record_exit,
        report_early_failures,
    )

    if os.environ.get("HPCTRAIN_REPORTS"):
        report_early_failures()
    draws = importlib.import_module("hpctrain.custom_loop.core.first_draws").FIRST_DRAWS
    draws.begin(precedes_script=True)
    hooks = _load_module("import_hooks")
    hooks.observe_main_module(record_exit)
    script = sys.argv[0]
    code = hooks.get_active_code()
    is_redirected = code and code.has_file(script)
    if script.endswith(".py") and os.path.isfile(script) and not is_redirected:
        hooks.redirect_main_script(os.path.realpath)


def _run_other_sitecustomize() -> None:
    """Import the sitecustomize module that this one hides, if there is one."""
    this_module = sys.modules.pop(__name__)
    try:
        if importlib.util.find_spec(__name__):
            importlib.import_module(__name__)
    finally:
        sys.modules.setdefault(__name__, this_module)


if __name__ == "sitecustomize":
    sys.path[:] = [entry for entry in sys.path if entry != _FOLDER]
    if os.environ.get("HPCTRAIN_CODE") and sys.version_info >= _OLDEST_PYTHON:
        _use_frozen_code(os.environ["HPCTRAIN_CODE"])
    _run_other_sitecustomize()
    # The variable is removed so that subprocesses do not report failures; the program handles them.
    if os.environ.pop("HPCTRAIN_REPORT_START", "") and sys.version_info >= _OLDEST_PYTHON:
        _observe_program()
