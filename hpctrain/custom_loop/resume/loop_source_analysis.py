"""Finds loops over a tracked loader that a resume would change, by reading the script's source.

No hook can see `enumerate`, `zip`, `islice` or `cycle`: they are written in C and keep their count
to themselves. A resumed pass yields only the remaining batches, so such a count would be wrong.
"""

from __future__ import annotations

import ast
import inspect
import re
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FrameType

from hpctrain.custom_loop.resume.carried_state_check import source_of

_TRAINS = re.compile(r"backward|step|train|update|optimi[sz]e|batch|iteration|fit", re.IGNORECASE)
"""Names of calls that show a training loop, unlike one that computes statistics of the data."""
_REPORTS = re.compile(
    r"(^|[._])(print\w*|log|logs|logger|logging|wandb|mlflow|\w*writer|write|record|report|display"
    r"|tqdm|p?bar|progress|set_description|set_postfix|add_scalars?|info|debug|show|plot|plt"
    r"|save\w*|eval\w*|valid\w*|test|visuali[sz]e\w*)($|[._])",
    re.IGNORECASE,
)
"""Names of calls that only report."""
_CHANGES = re.compile(
    r"(^|[._])(backward|step|zero_grad|no_sync|update\w*|ema|train_\w+|optimizer|scheduler|lr|adjust"
    r"|set_requires_gradient_sync)($|[._])|[a-z]_$"
)
"""Names of calls that change the training, also without an argument that depends on the count."""
_PURE = re.compile(
    r"(len|int|float|str|min|max|round|divmod|range|dict)$|(math|time|datetime|np|os)\.|.*\.format$"
)
"""Names of calls that only compute a value."""
_JUMPS = (ast.Break, ast.Continue, ast.Return)


class LoopSource:
    """Looks once at each line of the script that reads a loader. Every method is local.

    Args:
        warn: Takes a category and what to say about the loader.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._seen: set[tuple[str, CodeType, int]] = set()

    def check_iter(self, frame: FrameType, loader: object) -> None:
        """Warn if the line that calls `iter` on the loader gives it to `itertools.cycle`."""
        if (tree := self._new_source("iter", frame)) is None:
            return
        for node in ast.walk(tree):
            if (
                isinstance(node, ast.Call)
                and node.lineno == frame.f_lineno
                and _called(node) == "cycle"
                and node.args
                and _value(node.args[0], frame, loader) is loader
            ):
                self._warn(
                    "data",
                    f"is read by itertools.cycle in {_place(frame)}, which repeats the batches of "
                    "its first pass; after a resume that is only the rest of an epoch. Use a "
                    "generator instead: `while True: yield from loader`",
                )

    def check_next(self, frame: FrameType | None) -> None:
        """Warn if the loop that asks for a batch, also through generators, counts from 0."""
        while frame is not None:
            tree = self._new_source("next", frame)
            if tree is not None and (found := _restarting(tree, frame.f_lineno)):
                self._warn("data", f"is read in {_place(frame)}, where {found}")
            code = frame.f_code
            if not (code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"):
                return
            frame = frame.f_back

    def _new_source(self, kind: str, frame: FrameType) -> ast.Module | None:
        """Return the source at the first visit of a line, unless it is of an installed library."""
        key = kind, frame.f_code, frame.f_lineno
        if key in self._seen:
            return None
        self._seen.add(key)
        file = Path(frame.f_code.co_filename)
        is_library = (
            frame.f_globals.get("__name__", "").startswith("hpctrain.")
            or not {"site-packages", "dist-packages"}.isdisjoint(file.parts)
            or file.is_relative_to(sysconfig.get_path("stdlib"))
        )
        return None if is_library else source_of(frame)


def _restarting(tree: ast.Module, line: int) -> str | None:
    """Describe the count that begins again in the innermost loop at this line, and its remedy."""
    around = [
        node
        for node in ast.walk(tree)
        if isinstance(node, (ast.For, ast.While, ast.FunctionDef))
        and node.lineno <= line <= (node.end_lineno or 0)
    ]
    if not around or not isinstance(loop := around[-1], ast.For):
        return None
    scope = next((node for node in reversed(around) if isinstance(node, ast.FunctionDef)), tree)
    calls = [node for one in loop.body for node in ast.walk(one) if isinstance(node, ast.Call)]
    parts = list(_parts(loop.target, loop.iter, scope, loop.lineno))
    if line > (loop.iter.end_lineno or 0):  # the body fetches the batch
        fetches = any(_called(call) == "next" and call.lineno == line for call in calls)
        updates = any(_called(call) == "step" for call in calls)
        if fetches and updates and len(parts) == 1 and _is_fixed_range(parts[0][1]):
            return (
                f"the loop over {ast.unparse(parts[0][1])} begins again after a resume while the "
                "data continues. Loop over track.steps(n) instead"
            )
        return None
    if not any(_TRAINS.search(_called(call)) for call in calls):
        return None
    found = (_describe(target, call, loop) for target, call in parts)
    return next(filter(None, found), None)


def _describe(target: ast.expr | None, call: ast.Call, loop: ast.For) -> str | None:
    """Describe one call in the header of a loop over the loader, if its count matters."""
    name, text = _called(call), ast.unparse(call)
    if name == "enumerate" and isinstance(target, ast.Tuple):
        start = [*call.args[1:], *(word.value for word in call.keywords)]
        if all(isinstance(one, ast.Constant) for one in start) and _matters(target.elts[0], loop):
            offset = "".join(f" + {ast.unparse(one)}" for one in start).removesuffix(" + 0")
            return (
                f"{text} counts from the start again after a resume inside an epoch, and the "
                f"training depends on {ast.unparse(target.elts[0])}. Write "
                f"enumerate({ast.unparse(call.args[0])}, {_loader_in(call)}.first_batch{offset})"
            )
    if name == "islice" and len(call.args) == 2 and "first_batch" not in text:
        return (
            f"{text} takes its full number of batches again after a resume inside an epoch. "
            f"Subtract {_loader_in(call)}.first_batch from that number"
        )
    whole = text.startswith("range(len(") and target is not None and not _matters(target, loop)
    if _is_fixed_range(call) and not whole:
        return (
            f"{text} begins again after a resume while the data continues. Use track.steps(n) "
            "for the steps of the run, or range(loader.first_batch, n) for those of an epoch"
        )
    return None


def _parts(
    target: ast.expr | None, source: ast.expr, scope: ast.AST, line: int
) -> Iterator[tuple[ast.expr | None, ast.Call]]:
    """Yield the calls that make a loop's iterator, each with the target that takes its items."""
    if isinstance(source, ast.Name):
        given = [one for one in _assignments(scope, source.id) if one.lineno < line]
        if given:
            last = max(given, key=lambda one: one.lineno)
            yield from _parts(target, last, scope, last.lineno)
    elif isinstance(source, ast.Call) and source.args:
        name = _called(source)
        targets = target.elts if isinstance(target, ast.Tuple) else []
        if name in ("enumerate", "islice", "range", "trange"):
            yield target, source
        if name == "zip":
            for number, one in enumerate(source.args):
                yield from _parts(
                    targets[number] if number < len(targets) else None, one, scope, line
                )
        elif name == "enumerate":
            yield from _parts(targets[-1] if targets else None, source.args[0], scope, line)
        elif name not in ("range", "trange", "steps", "epochs"):  # a wrapper such as tqdm
            yield from _parts(target, source.args[0], scope, line)


def _assignments(scope: ast.AST, name: str) -> Iterator[ast.expr]:
    """Yield the values that `=` and `with` give to a name."""
    for node in ast.walk(scope):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            yield node.value
        elif isinstance(node, ast.withitem) and getattr(node.optional_vars, "id", None) == name:
            yield node.context_expr


def _matters(counter: ast.expr, loop: ast.For) -> bool:
    """Whether the counter, or a value computed from it, does more than print and log."""
    names = {node.id for node in ast.walk(counter) if isinstance(node, ast.Name)}
    return _affects(loop.body, names, guarded=False)


def _affects(body: list[ast.stmt], names: set[str], *, guarded: bool) -> bool:
    """Whether statements change the training by these names; adds the names derived from them.

    Args:
        body: The statements.
        names: The variables that depend on the counter.
        guarded: Whether the counter decides if the statements run.
    """
    for statement in body:
        own = [
            part
            for part in ast.iter_child_nodes(statement)
            if isinstance(part, (ast.expr, ast.withitem))
        ]
        depends = any(_reads(part, names) for part in own)
        if any(_acts(part, names, guarded=guarded) for part in own):
            return True
        inner = [one for one in ast.iter_child_nodes(statement) if isinstance(one, ast.stmt)]
        if depends and any(isinstance(one, _JUMPS) for one in inner):
            return True
        if isinstance(statement, (ast.Assign, ast.AugAssign, ast.AnnAssign)):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            texts = [ast.unparse(target) for target in targets]
            if (depends or guarded) and any(
                re.search(r"param_group|\['(lr|momentum|weight_decay)'\]|require|model\.", text)
                for text in texts
            ):
                return True
            if depends or (guarded and isinstance(statement, ast.AugAssign)):
                names.update(texts)
        decides = guarded or (depends and isinstance(statement, (ast.If, ast.While, ast.For)))
        if _affects(inner, names, guarded=decides):
            return True
    return False


def _acts(node: ast.AST, names: set[str], *, guarded: bool) -> bool:
    """Whether an expression calls more than a report with the counter, or trains because of it."""
    if isinstance(node, ast.IfExp):
        guarded = guarded or _reads(node.test, names)
    if isinstance(node, ast.Call):
        name = ast.unparse(node.func)
        if _REPORTS.search(name) and name not in ("math.log", "np.log", "torch.log"):
            return False
        is_statistic = re.search(r"meter|metric|loss|time|acc|stat|\.(append|add)$", name.lower())
        if _called(node) in ("update", "append", "add") and is_statistic:
            return False
        if guarded and _CHANGES.search(name):
            return True
        if _reads(node, names) and not _PURE.match(name) and _called(node) != "item":
            return True
    return any(_acts(part, names, guarded=guarded) for part in ast.iter_child_nodes(node))


def _reads(node: ast.AST, names: set[str]) -> bool:
    return any(
        isinstance(part, (ast.Name, ast.Attribute, ast.Subscript))
        and isinstance(part.ctx, ast.Load)
        and ast.unparse(part) in names
        for part in ast.walk(node)
    )


def _is_fixed_range(call: ast.Call) -> bool:
    """Whether it is a `range` whose start cannot come from a checkpoint."""
    if _called(call) not in ("range", "trange") or "first_batch" in ast.unparse(call):
        return False
    return len(call.args) == 1 or isinstance(call.args[0], ast.Constant)


def _called(call: ast.Call) -> str:
    """Return the last part of the name of the function that is called."""
    return str(getattr(call.func, "attr", getattr(call.func, "id", "")))


def _loader_in(call: ast.Call) -> str:
    """Return the script's name for the loader inside nested calls, or else "loader"."""
    inner: ast.expr = call
    while isinstance(inner, ast.Call) and inner.args:
        inner = inner.args[0]
    text = ast.unparse(inner)
    return text if re.search("loader|dl|data", text, re.IGNORECASE) else "loader"


def _value(node: ast.expr, frame: FrameType, default: object) -> object:
    """Return the value of a variable or of its attribute; `default` for other expressions."""
    if isinstance(node, ast.Name):
        return frame.f_locals.get(node.id, frame.f_globals.get(node.id))
    if isinstance(node, ast.Attribute):
        return inspect.getattr_static(_value(node.value, frame, None), node.attr, default)
    return default


def _place(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"
