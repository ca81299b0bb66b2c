"""Static analysis that warns about loader loops whose counter restarts after a resume.

No hook can observe `enumerate`, `zip`, `islice` or `cycle`: they are written in C and hide their
count. A resumed epoch yields only the remaining batches, so such a count would be wrong.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FrameType

from hpctrain.custom_loop.checks.loop_source import (
    is_library_frame,
    look_up_variable,
    parse_frame_source,
)
from hpctrain.custom_loop.core.guard import never_raises
from hpctrain.custom_loop.loader.wrappers import find_members
from hpctrain.transport.failure_detection.thread_stacks import read_variables

_TRAINING_CALLS = re.compile(r"(?i)backward|step|train|update|optimi[sz]e|batch|iteration|fit")
"""Names of calls that show a training loop, unlike one that computes statistics of the data."""
_LOGGING_CALLS = re.compile(
    r"(^|[._])(print\w*|log|logs|logger|logging|wandb|mlflow|\w*writer|write|record|report|display"
    r"|tqdm|p?bar|progress|set_description|set_postfix|add_scalars?|info|debug|show|plot|plt"
    r"|save\w*|eval\w*|valid\w*|test|visuali[sz]e\w*)($|[._])",
    re.IGNORECASE,
)
"""Names of calls that only report."""
_MUTATING_CALLS = re.compile(
    r"(^|[._])(backward|step|zero_grad|no_sync|update\w*|ema|train_\w+|optimizer|scheduler|lr|adjust"
    r"|set_requires_gradient_sync)($|[._])|[a-z]_$"
)
"""Names of calls that change the training, also without an argument that depends on the count."""
_PURE_CALLS = re.compile(
    r"(len|int|float|str|min|max|round|divmod|range|dict)$|(math|time|datetime|np|os)\.|.*\.format$"
)
"""Names of calls that only compute a value."""
_TRAINING_TARGETS = re.compile(r"param_group|\['(lr|momentum|weight_decay)'\]|require|model\.")
"""Assignment targets that change the training, such as a learning rate."""
_JUMPS = (ast.Break, ast.Continue, ast.Return)


class NonResumableLoopChecker:
    """Inspects the script's source for data loops that would behave differently after a resume.

    An example is `enumerate(loader)`, which counts from 0 again in the middle of an epoch. Each
    line is checked once. Every method is local.

    Args:
        warn: Takes a category and the text of a warning about the loader.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._checked_lines: set[tuple[str, CodeType, int]] = set()

    @never_raises
    def warn_on_itertools_cycle(self, frame: FrameType, loader: object) -> None:
        """Warn if the script wraps the data loader in `itertools.cycle`, which cannot resume."""
        if (tree := self._parse_source_once("iter", frame)) is None:
            return
        for node in ast.walk(tree):
            if (
                isinstance(node, ast.Call)
                and node.lineno == frame.f_lineno
                and _callee_name(node) == "cycle"
                and node.args
                and look_up_variable(node.args[0], frame, loader) is loader
            ):
                self._warn(
                    "data",
                    f"is read by itertools.cycle in {_format_location(frame)}, which repeats the "
                    "batches of its first pass; after a resume that is only the rest of an epoch. "
                    "Use a generator instead: `while True: yield from loader`",
                )

    @never_raises
    def warn_on_restarting_counter(self, frame: FrameType | None) -> None:
        """Warn if the loop that reads the data has a counter that restarts from 0 after a resume.

        The loop is also found if it reads the data loader through generators.
        """
        while frame is not None:
            tree = self._parse_source_once("next", frame)
            if tree is not None and (problem := _find_restarting_counter(tree, frame)):
                self._warn("data", f"is read in {_format_location(frame)}, where {problem}")
            code = frame.f_code
            if not (code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"):
                return
            frame = frame.f_back

    def _parse_source_once(self, kind: str, frame: FrameType) -> ast.Module | None:
        """Return the AST of a stack frame's source file, the first time its line is checked.

        Returns None on later calls for that line, and for library code.
        """
        key = kind, frame.f_code, frame.f_lineno
        if key in self._checked_lines:
            return None
        self._checked_lines.add(key)
        return None if is_library_frame(frame) else parse_frame_source(frame)


def _find_restarting_counter(tree: ast.Module, frame: FrameType) -> str | None:
    """Return a warning if the `for` loop at a frame's line would recount from 0 after a resume.

    Only the innermost loop is checked. Returns None if there is no such problem.
    """
    line = frame.f_lineno
    blocks = (n for n in ast.walk(tree) if isinstance(n, (ast.For, ast.While, ast.FunctionDef)))
    enclosing = [node for node in blocks if node.lineno <= line <= (node.end_lineno or 0)]
    loop = enclosing[-1] if enclosing else None
    if not isinstance(loop, ast.For):
        return None
    scope = next((node for node in reversed(enclosing) if isinstance(node, ast.FunctionDef)), tree)
    calls = [node for stmt in loop.body for node in ast.walk(stmt) if isinstance(node, ast.Call)]
    header = list(_loop_iterator_calls(loop.target, loop.iter, scope, loop.lineno))
    if line > (loop.iter.end_lineno or 0):  # the body fetches the batch
        fetches = any(_callee_name(call) == "next" and call.lineno == line for call in calls)
        updates = any(_callee_name(call) == "step" for call in calls)
        if not fetches or not updates or len(header) != 1:
            return None
        _, iterable = header[0]
        if _is_range_with_constant_start(iterable):
            return (
                f"the loop over {ast.unparse(iterable)} begins again after a resume while the "
                "data continues. Loop over track.steps(n) instead"
            )
        return None
    if not any(_TRAINING_CALLS.search(_callee_name(call)) for call in calls):
        return None
    problems = (_describe_restart(target, call, loop, frame) for target, call in header)
    return next(filter(None, problems), None)


def _describe_restart(
    target: ast.expr | None, call: ast.Call, loop: ast.For, frame: FrameType
) -> str | None:
    """Return a warning if this `enumerate`, `islice` or `range` call would break a resume."""
    name = _callee_name(call)
    text = ast.unparse(call)
    first_batch = f"{_first_batch_owner(call, frame)}.first_batch"
    if name == "enumerate" and isinstance(target, ast.Tuple):
        start = [*call.args[1:], *(keyword.value for keyword in call.keywords)]
        is_fixed = all(isinstance(arg, ast.Constant) for arg in start)
        if is_fixed and _counter_affects_training(target.elts[0], loop):
            # The advice keeps a start other than 0, as in enumerate(loader, 1).
            offset = "".join(f" + {ast.unparse(arg)}" for arg in start).removesuffix(" + 0")
            return (
                f"{text} counts from the start again after a resume inside an epoch, and the "
                f"training depends on {ast.unparse(target.elts[0])}. Write "
                f"enumerate({ast.unparse(call.args[0])}, {first_batch}{offset})"
            )
    if name == "islice" and len(call.args) == 2 and "first_batch" not in text:
        return (
            f"{text} takes its full number of batches again after a resume inside an epoch. "
            f"Subtract {first_batch} from that number"
        )
    # A range over all batches ends with the loader, so only the use of its index matters.
    per_batch = text.startswith("range(len(")
    is_harmless = per_batch and target is not None and not _counter_affects_training(target, loop)
    if _is_range_with_constant_start(call) and not is_harmless:
        return (
            f"{text} begins again after a resume while the data continues. Use track.steps(n) "
            f"for the steps of the run, or range({first_batch}, n) for those of an epoch"
        )
    return None


def _loop_iterator_calls(
    target: ast.expr | None, source: ast.expr, scope: ast.AST, line: int
) -> Iterator[tuple[ast.expr | None, ast.Call]]:
    """Yield the AST calls, such as `enumerate` or `range`, that build a `for` loop's iterator.

    Each comes with the loop variable that is bound to its items.
    """
    if isinstance(source, ast.Name):
        if earlier := [v for v in _values_assigned_to(scope, source.id) if v.lineno < line]:
            last = max(earlier, key=lambda value: value.lineno)
            yield from _loop_iterator_calls(target, last, scope, last.lineno)
    elif isinstance(source, ast.Call) and source.args:
        name = _callee_name(source)
        targets = target.elts if isinstance(target, ast.Tuple) else []
        if name in ("enumerate", "islice", "range", "trange"):
            yield target, source
        if name == "zip":
            for index, arg in enumerate(source.args):
                inner_target = targets[index] if index < len(targets) else None
                yield from _loop_iterator_calls(inner_target, arg, scope, line)
        elif name == "enumerate":
            item = targets[-1] if targets else None
            yield from _loop_iterator_calls(item, source.args[0], scope, line)
        elif name not in ("range", "trange", "steps", "epochs"):  # a wrapper such as tqdm
            yield from _loop_iterator_calls(target, source.args[0], scope, line)


def _values_assigned_to(scope: ast.AST, name: str) -> Iterator[ast.expr]:
    """Yield the expressions that `=` and `with` statements assign to a variable."""
    for node in ast.walk(scope):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == name:
            yield node.value
        elif isinstance(node, ast.withitem) and getattr(node.optional_vars, "id", None) == name:
            yield node.context_expr


def _counter_affects_training(counter: ast.expr, loop: ast.For) -> bool:
    """Return True if a loop counter, or a value derived from it, is used beyond logging."""
    names = {node.id for node in ast.walk(counter) if isinstance(node, ast.Name)}
    return _statements_affect_training(loop.body, names, guarded=False)


def _statements_affect_training(body: list[ast.stmt], names: set[str], *, guarded: bool) -> bool:
    """Return True if these statements use the loop counter to change the training.

    Args:
        body: The statements.
        names: The variables that depend on the counter; derived variables are added in place.
        guarded: True if the counter decides whether the statements run.
    """
    for statement in body:
        children = list(ast.iter_child_nodes(statement))
        expressions = [child for child in children if isinstance(child, (ast.expr, ast.withitem))]
        depends = any(_reads_any_variable(part, names) for part in expressions)
        if any(_expression_affects_training(part, names, guarded=guarded) for part in expressions):
            return True
        inner = [child for child in children if isinstance(child, ast.stmt)]
        if depends and any(isinstance(child, _JUMPS) for child in inner):
            return True
        if isinstance(statement, (ast.Assign, ast.AugAssign, ast.AnnAssign)):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            texts = [ast.unparse(target) for target in targets]
            if (depends or guarded) and any(map(_TRAINING_TARGETS.search, texts)):
                return True
            if depends or (guarded and isinstance(statement, ast.AugAssign)):
                names.update(texts)
        decides = guarded or (depends and isinstance(statement, (ast.If, ast.While, ast.For)))
        if _statements_affect_training(inner, names, guarded=decides):
            return True
    return False


def _expression_affects_training(node: ast.AST, names: set[str], *, guarded: bool) -> bool:
    """Return True if an expression lets a loop counter influence the training, not just logs.

    It does if it passes the counter to a call that is not for logging, or makes a call such as
    `optimizer.step()` under a condition on the counter.
    """
    if isinstance(node, ast.IfExp):
        guarded = guarded or _reads_any_variable(node.test, names)
    if isinstance(node, ast.Call):
        name = ast.unparse(node.func)
        if _LOGGING_CALLS.search(name) and name not in ("math.log", "np.log", "torch.log"):
            return False
        is_statistic = re.search(r"meter|metric|loss|time|acc|stat|\.(append|add)$", name.lower())
        if _callee_name(node) in ("update", "append", "add") and is_statistic:
            return False
        if guarded and _MUTATING_CALLS.search(name):
            return True
        is_pure = _PURE_CALLS.match(name) or _callee_name(node) == "item"
        if _reads_any_variable(node, names) and not is_pure:
            return True
    children = ast.iter_child_nodes(node)
    return any(_expression_affects_training(child, names, guarded=guarded) for child in children)


def _reads_any_variable(node: ast.AST, names: set[str]) -> bool:
    """Return True if the syntax tree reads any of these variables."""
    return any(
        isinstance(part, (ast.Name, ast.Attribute, ast.Subscript))
        and isinstance(part.ctx, ast.Load)
        and ast.unparse(part) in names
        for part in ast.walk(node)
    )


def _is_range_with_constant_start(call: ast.Call) -> bool:
    """Return True if an AST call is a `range` with a constant start, which a resume repeats."""
    if _callee_name(call) not in ("range", "trange") or "first_batch" in ast.unparse(call):
        return False
    return len(call.args) == 1 or isinstance(call.args[0], ast.Constant)


def _callee_name(call: ast.Call) -> str:
    """Return the name of the function that an AST call node calls: "step" for `opt.step()`."""
    return str(getattr(call.func, "attr", getattr(call.func, "id", "")))


def _first_batch_owner(call: ast.Call, frame: FrameType) -> str:
    """Return an expression for the tracked loader in a call such as `enumerate(tqdm(loader))`.

    The result is "loader.loader" if the tracked loader is inside a wrapper, and "track" if no
    single tracked loader is found.
    """

    def is_tracked(value: object) -> bool:
        return hasattr(type(value), "first_batch")

    for node in ast.walk(call):
        if isinstance(node, (ast.Name, ast.Attribute)):
            value = look_up_variable(node, frame, None)
            if is_tracked(value):
                return ast.unparse(node)
            if not inspect.isgenerator(value) and (paths := find_members(value, is_tracked)):
                return ast.unparse(node) + next(iter(paths))
    variables = {**frame.f_globals, **read_variables(frame)}
    names = [name for name, value in variables.items() if is_tracked(value)]
    if len(names) == 1:
        return names[0]
    return "track"


def _format_location(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"
