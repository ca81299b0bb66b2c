"""Imports hpctrain in a server, and hides it from each worker until that imports it too.

`import hpctrain` installs a signal handler, wraps `sys.exit`, and notes the working directory and
the arguments. A worker repeats all that at its own import, so a script sees the usual order.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec, PathFinder

MODULES = (
    "hpctrain.trainer.entrypoint",
    "hpctrain.custom_loop.attach",
    "hpctrain.custom_loop.reconcile",
    "hpctrain.custom_loop.track",
    "hpctrain.custom_loop.resume.resume_manager",
)


class PreloadedPackage:
    """The finder and loader that answers the first `import hpctrain`."""

    def __init__(self) -> None:
        plain_exit = sys.exit
        for name in MODULES:
            importlib.import_module(name)
        sys.exit = plain_exit
        names = [name for name in sys.modules if name.partition(".")[0] == "hpctrain"]
        assert "hpctrain.cli.startup_output" not in names, "it would keep the server's streams"
        self.modules = {name: sys.modules.pop(name) for name in names}
        self.package = self.modules["hpctrain"]
        self.spec = self.package.__spec__

    def find_spec(self, name, path=None, target=None):
        if name != "hpctrain":
            return None
        on_path = PathFinder.find_spec(name)
        if on_path and on_path.origin != self.spec.origin:
            return None  # the test has brought another hpctrain
        if any(word.startswith("hpctrain.verify") for word in sys.orig_argv):
            return None  # verify looks at which exchanges a script has imported
        spec = ModuleSpec(name, self, origin=self.spec.origin)
        spec.submodule_search_locations = self.spec.submodule_search_locations
        return spec

    def create_module(self, spec):
        return self.package

    def exec_module(self, package) -> None:
        sys.meta_path.remove(self)
        sys.modules.update(self.modules)
        package.__spec__ = self.spec
        self.spec.loader.exec_module(package)
        package.custom_loop.core.env_vars._capture_working_directory()
        for module in self.modules.values():
            if "ARGV" in vars(module):
                module.ARGV = tuple(sys.argv)


sys.meta_path.insert(0, PreloadedPackage())
