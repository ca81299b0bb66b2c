"""Finds the variables in a script's source that belong to one job, although its loop assigns them.

    stop = time.time() - start > limit      # a restored `stop` would end every later job
    if epoch >= 3 and not is_open:          # a restored `is_open` would skip the next line
        log, is_open = open(path), True

A name is "LINE:x" for a local variable of the outermost function in that line, "x" for a global
one, "Class.x" for `self.x`, and ".x" for another attribute or an item such as `state["x"]`.
"""

from __future__ import annotations

import ast
import linecache
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache

from hpctrain.custom_loop.variables.scopes import Scope

_SOURCES = re.compile(
    r"(time|monotonic|perf_counter|process_time)(_ns)?|(default_)?timer|(utc)?now|Wtime|"
    r"elapsed_time|exists|is_?file|is_set|"
    r"signals?_received|(stop|shutdown|termination)_requested|should_preempt"
)
"""The functions that read a clock, or look for a request to stop."""
_TEMPORARY = {"mkdtemp", "mkstemp", "TemporaryDirectory", "NamedTemporaryFile"}
_CONVERSIONS = re.compile(
    r"int|float|bool|round|abs|min|max|any|(as_)?tensor|Tensor|timedelta|"
    r"sum|mean|broadcast|bcast|allreduce"
)
"""The functions whose result is a time or a flag if an argument is one."""
_SETUP_CALLS = re.compile(
    r"register_\w*hook|compile|setattr|makedirs|mkdir|init|watch|set_(?!description|postfix)\w+|"
    r"(\w+_)?(en|dis)able(_\w+)?|mk[ds]temp"
)
"""The functions whose effect no checkpoint holds, and which every job must therefore call."""
_ONE_TIME_CALLS = re.compile(r"add_param_group|(load|reset|save)\w*|(?!requires_grad)\w+_")
"""The functions whose effect outlasts their job, and which no later job may therefore repeat."""
_DATA = re.compile(r"\w*(dataset|sampler|transform)s?")
"""The objects that no checkpoint holds, so that every job must call their methods."""
_PROGRESS = re.compile(r"(\w+_)?(epoch|step|it|iter|iteration|stage|phase)(_\w+)?")
"""The names from which a stage is computed, unlike a best score."""
_SAVED_ATTRIBUTES = ("requires_grad", "data", "grad")
_ARITHMETIC = (ast.BinOp, ast.BoolOp, ast.UnaryOp, ast.Compare, ast.IfExp)


@dataclass(frozen=True)
class _Context:
    """Where a piece of code stands."""

    owner: str = ""
    """The name of the class."""
    line: int = 0
    local_names: frozenset[str] = frozenset()
    """The first line and the variables of the outermost function."""
    function: ast.FunctionDef | None = None
    branch: ast.If | None = None
    """The innermost function, and the innermost `if` in it."""

    def name(self, node: ast.AST) -> str:
        """Return the name of a variable, an attribute or an item; "" for any other code."""
        match node:
            case ast.Name(name):
                return f"{self.line}:{name}" if name in self.local_names else name
            case ast.Attribute(ast.Name("self"), name):
                return f"{self.owner}.{name}"
            case ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
                return f".{name}"
        return ""


@dataclass
class _Source:
    assignments: list[tuple[str, ast.expr, _Context]] = field(default_factory=list)
    """A function's result counts as an assignment to "NAME()"."""
    signaled: set[str] = field(default_factory=set)
    """What the handlers of signals set."""
    final_tests: set[str] = field(default_factory=set)
    """The names in the conditions that end a loop."""
    functions: list[range] = field(default_factory=list)
    """The lines of each outermost function."""
    definitions: dict[str, ast.FunctionDef] = field(default_factory=dict)
    """All functions and methods, by name."""


class Roles:
    """Knows the clock readings, the stop flags and the guards in the files that it has read."""

    def __init__(self) -> None:
        self._of_job: dict[str, set[str]] = {}
        """The names of each file that come from a clock or a signal."""
        self._shared: set[str] = set()
        """The attributes and functions among them, which other files may use too."""
        self._attributes: dict[str, set[str]] = {}
        """All names that are assigned as `self.x`, by ".x"."""
        self._guarded: dict[tuple[str, str], set[str]] = {}
        """What a file assigns under `if not flag:`, by the flag that it sets there."""
        self._guard_branches: dict[tuple[str, str], ast.If] = {}
        self._guard_lines: dict[tuple[str, str], range] = {}
        """The lines of the guard's function that follow it; for a module, all further lines."""
        self._records: set[tuple[str, str]] = set()
        """The guards that only grow or shrink, as under `if stage > current:`."""
        self._scratch: set[tuple[str, str]] = set()
        """The names that are computed from a new temporary file or folder."""

    def read(self, file: str) -> None:
        """Add a file of the script."""
        if file in self._of_job:
            return
        self._of_job[file] = set()
        for name in _parse(file).signaled:
            self._add(file, name)
        for name, value, context in _parse(file).assignments:
            if "." in name[1:]:
                self._attributes.setdefault(name[name.index(".") :], set()).add(name)
            method = context.function.name if context.function and context.owner else "__init__"
            if method != "__init__" and getattr(value, "value", None) is True:
                # As in `self.log = open(path); self.is_open = True`, whichever method tests it.
                beside = (n for n, _, other in _parse(file).assignments if other == context)
                self._guarded.setdefault((file, name), set()).update(beside)
            for node in ast.walk(value):
                if _last_word(node) in _TEMPORARY or self.is_scratch(file, context.name(node)):
                    self._scratch.add((file, name))
            if not context.branch:
                continue
            if is_record := _is_record_of_progress(name, value, file, context):
                self._records.add((file, name))
            if is_record or _is_guard(name, value, context.branch.test, context):
                assigned = (n for n, _, c in _parse(file).assignments if c.branch is context.branch)
                self._guarded.setdefault((file, name), set()).update(assigned)
                self._guard_branches[file, name] = context.branch
                end = context.function.end_lineno if context.function else None
                self._guard_lines[file, name] = range(value.lineno, (end or sys.maxsize) + 1)
        while any(map(self._spread, self._of_job)):
            pass

    def name_variable(self, scope: Scope, variable: str) -> tuple[str, str]:
        """Return the file and the name of a variable."""
        code = scope.frame.f_code
        functions = () if scope.is_global else _parse(code.co_filename).functions
        line = next((lines.start for lines in functions if code.co_firstlineno in lines), None)
        return code.co_filename, f"{line}:{variable}" if line else variable

    def is_of_job(self, file: str, name: str) -> bool:
        """Return True if a name holds a clock reading, or a flag from a clock or a signal."""
        return name in self._shared or name in self._of_job.get(file, ())

    def is_scratch(self, file: str, name: str) -> bool:
        """Return True if a path under this name is temporary, so that the next job may lack it."""
        return (file, name) in self._scratch

    def is_record(self, file: str, name: str) -> bool:
        """Return True if a guard holds the highest or lowest value so far, such as a stage."""
        return (file, name) in self._records

    def is_position(self, file: str, name: str) -> bool:
        """Return True if a name is computed from `first_batch`, which a resume changes."""
        return name in _list_positions(file)

    def list_guarded(self, file: str, name: str) -> set[str]:
        """Return the names whose assignment is skipped once this flag is set."""
        return self._guarded.get((file, name), set())

    def guards_setup(self, file: str, name: str, saved_keys: set[object]) -> bool:
        """Return True if a flag guards lines that every job must run, since their effect is lost.

        An example is `dropout.p = 0`. `saved_keys` are the attributes whose changes are saved.
        """
        branch = self._guard_branches.get((file, name))
        nodes = [node for line in branch.body for node in ast.walk(line)] if branch else []
        definitions = _parse(file).definitions
        called = {_last_word(node.func) for node in nodes if isinstance(node, ast.Call)}
        nodes += [
            node for own in called & definitions.keys() for node in ast.walk(definitions[own])
        ]
        is_setup = False
        for node in nodes:
            match node:
                case ast.AugAssign():
                    return False
                case ast.Call(function) if _ONE_TIME_CALLS.fullmatch(_last_word(function)):
                    return False
                case ast.Expr(ast.Call(ast.Attribute(owner))) if _DATA.fullmatch(_last_word(owner)):
                    is_setup = True
                case ast.Call(function) if _last_word(function) not in definitions:
                    is_setup |= bool(_SETUP_CALLS.fullmatch(_last_word(function)))
                case ast.Attribute(_, key, ast.Store()):
                    is_setup |= key not in saved_keys and key not in _SAVED_ATTRIBUTES
        return is_setup

    def list_repeated_guards(self, scopes: Iterable[Scope]) -> set[tuple[str, str]]:
        """Return the guards that stand before the running lines, and so run again in a resume."""
        running = [(scope.frame.f_code.co_filename, scope.frame.f_lineno) for scope in scopes]
        return {
            (file, name)
            for (file, name), lines in self._guard_lines.items()
            if any(file == other and line in lines for other, line in running)
        }

    def _spread(self, file: str) -> bool:
        """Add the names that are computed from the known ones; return True if there are any."""
        assignments = _parse(file).assignments
        n_known = len(self._of_job[file])
        computed = {name for name, value, _ in assignments if isinstance(value, ast.BinOp)}
        zeroed = {name for name, value, _ in assignments if getattr(value, "value", None) == 0}
        # `total += n` stays a sum if another line uses the name for the total time.
        sums = {
            name
            for name, value, context in assignments
            if isinstance(value, ast.BinOp) and isinstance(value.op, ast.Add) and name in zeroed
            if context.name(value.left) == name
            if not self._comes_from_job(value.right, file, context)
        }
        counts = Counter(name for name, _, _ in assignments)
        for name, value, context in assignments:
            inputs = [value]
            # Only a flag counts under `if time() > due:`, where a script may also validate.
            is_cleared = getattr(value, "value", None) is False and counts[name] == 2  # `running`
            is_counted = _is_counted_stop(name, value, file, context)
            is_flag = is_cleared or is_counted or _is_flag(value, may_be_one=name not in computed)
            if context.branch and is_flag:
                inputs.append(context.branch.test)
            is_sum = name in sums and not is_counted
            if not is_sum and any(self._comes_from_job(n, file, context) for n in inputs):
                self._add(file, name)
        return len(self._of_job[file]) > n_known

    def _add(self, file: str, name: str) -> None:
        self._of_job[file].add(name)
        if "." in name or "(" in name:
            self._shared.add(name)

    def _comes_from_job(self, node: ast.AST, file: str, context: _Context) -> bool:
        inputs: list[ast.AST] = []
        name = context.name(node)
        match node:
            case ast.Call(function, arguments):
                callee = _last_word(function)
                if _SOURCES.fullmatch(callee) or f"{callee}()" in self._shared:
                    return True
                inputs = [function, *arguments] if _CONVERSIONS.fullmatch(callee) else [function]
                if callee in ("tensor", "Tensor"):
                    inputs += [item for each in arguments for item in getattr(each, "elts", ())]
            case ast.Attribute(owner) | ast.Subscript(owner) | ast.List([owner]):
                inputs = [owner]
            case ast.IfExp(test, ast.Constant(), ast.Constant()):
                inputs = [test]
            case ast.IfExp(_, first, second):
                inputs = [first, second]
            case _ if isinstance(node, _ARITHMETIC):
                inputs = list(ast.iter_child_nodes(node))
        # Of which class `meter.total` is, only matters if the classes use the name differently.
        is_attribute = name in self._attributes and self._attributes[name] <= self._shared
        if is_attribute or self.is_of_job(file, name):
            return True
        return any(self._comes_from_job(part, file, context) for part in inputs)


@cache
def _list_positions(file: str) -> set[str]:
    """Return the names that are computed from `first_batch`, other than counters and sums."""
    inputs: dict[str, set[str]] = {}
    for name, value, context in _parse(file).assignments:
        callee = _last_word(value.func) if isinstance(value, ast.Call) else None
        if callee is None or _CONVERSIONS.fullmatch(callee):
            inputs.setdefault(name, set()).update(map(context.name, ast.walk(value)))
    positions = {".first_batch"}
    while (
        new := {n for n, read in inputs.items() if read & positions and n not in read} - positions
    ):
        positions |= new
    return positions


def _is_flag(value: ast.expr, *, may_be_one: bool) -> bool:
    constant = value.value if isinstance(value, ast.Constant) else None
    is_text = isinstance(constant, str) and constant != ""
    return constant is True or is_text or (may_be_one and constant == 1)


def _is_count(value: ast.expr) -> bool:
    """Return True for the value of `x += 1`."""
    match value:
        case ast.BinOp(_, ast.Add(), ast.Constant(1)):
            return True
    return False


def _is_counted_stop(name: str, value: ast.expr, file: str, context: _Context) -> bool:
    """Return True for `stop += 1` in a branch that only sets flags, and so restarts no timer."""
    source = _parse(file)
    if not (context.branch and _is_count(value) and name in source.final_tests):
        return False
    beside = (each for _, each, other in source.assignments if other.branch is context.branch)
    return all(_is_count(each) or isinstance(each, ast.Constant) for each in beside)


def _is_record_of_progress(name: str, value: ast.expr, file: str, context: _Context) -> bool:
    """Return True for `current = stage` under `if stage > current:`, but not for a best loss."""
    if context.branch is None:
        return False
    for test in ast.walk(context.branch.test):
        match test:
            case ast.Compare(left, [ast.Gt() | ast.Lt()], [right]):
                others = [side for side in (left, right) if context.name(side) != name]
                if list(map(ast.dump, others)) == [ast.dump(value)]:
                    origins = [
                        v for n, v, _ in _parse(file).assignments if n == context.name(value)
                    ]
                    words = (_last_word(n) for each in (value, *origins) for n in ast.walk(each))
                    return any(map(_PROGRESS.fullmatch, words))
    return False


def _is_guard(name: str, value: ast.expr, test: ast.expr, context: _Context) -> bool:
    """Return True if a test asks whether a name is set, and its branch gives it this value."""
    if isinstance(value, ast.Constant) and repr(value.value) == "0":  # it resets a counter
        return False
    match test:
        case ast.BoolOp(_, parts):
            return any(_is_guard(name, value, part, context) for part in parts)
        case ast.UnaryOp(ast.Not(), operand):
            return context.name(operand) == name
        case ast.Compare(left, [ast.NotEq()], [right]):
            return name in (context.name(left), context.name(right))
        case ast.Compare(left, [ast.Eq()]):
            return context.name(left) == name and isinstance(value, ast.Constant)
    return context.name(test) == name


@cache
def _parse(file: str) -> _Source:
    source = _Source()
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # a notebook cell with magic commands
        return source
    nodes = list(_walk(tree, _Context()))
    handlers: set[ast.AST] = set()
    for node, context in nodes:
        pairs: list[tuple[ast.expr, ast.expr]] = []
        if isinstance(node, ast.FunctionDef):
            source.definitions[node.name] = node
        match node:
            case ast.FunctionDef() if context.function is None:
                source.functions.append(range(_first_line(node), (node.end_lineno or 0) + 1))
            case ast.Assign(targets, value):
                pairs = [pair for target in targets for pair in _pair_up(target, value)]
            case ast.AugAssign(target, operator, value):  # `count += 1` sets no flag
                pairs = [(target, ast.copy_location(ast.BinOp(target, operator, value), node))]
            case ast.NamedExpr(target, value):
                pairs = [(target, value)]
            case ast.AnnAssign(target, _, ast.expr() as value):
                pairs = [(target, value)]
            case ast.Call(ast.Attribute(target, "fill_"), [value]):
                pairs = [(target, value)]
            case ast.If(test) | ast.While(test) if _ends_loop(node):
                source.final_tests.update(map(context.name, ast.walk(test)))
            case ast.Return(ast.expr() as value) if context.function:
                source.assignments.append((f"{context.function.name}()", value, context))
            case ast.Call(function, [_, handler]) if _last_word(function) == "signal":
                names = set(map(_last_word, ast.walk(handler)))
                named = (n for n, _ in nodes if isinstance(n, ast.FunctionDef) and n.name in names)
                handlers.update(part for each in (handler, *named) for part in ast.walk(each))
        for target, value in pairs:
            is_flag = isinstance(value, (ast.Constant, ast.Compare))
            if is_flag and isinstance(target, ast.Subscript) and not context.name(target):
                target = target.value  # as in stop[0] = True
            if name := context.name(target):
                source.assignments.append((name, value, context))
    for name, value, _ in source.assignments:
        is_set = value in handlers and isinstance(value, (ast.Constant, ast.Name))
        if is_set or (_is_count(value) and getattr(value, "right", None) in handlers):
            source.signaled.add(name)
    for node, context in nodes:
        if node in handlers:
            source.signaled.update(filter(None, _list_names_set_by_call(node, context)))
    return source


def _ends_loop(statement: ast.AST) -> bool:
    """Return True for a `while`, and for an `if` that leaves a loop or the program."""
    exits = (ast.While, ast.Break, ast.Return, ast.Raise)
    return any(isinstance(n, exits) or _last_word(n) == "exit" for n in ast.walk(statement))


def _list_names_set_by_call(node: ast.AST, context: _Context) -> list[str]:
    """Return what a handler sets without an assignment, as a lambda function must."""
    match node:
        case ast.Call(ast.Attribute(owner, "append" | "add")):
            return [context.name(owner)]
        case ast.Call(ast.Attribute(attr="update"), [], keywords):
            return [f".{keyword.arg}" for keyword in keywords]
        case ast.Call(ast.Name("setattr"), [_, ast.Constant(str(key)), _]):
            return [f".{key}"]
        case ast.Call(ast.Attribute(attr="__setitem__"), [ast.Constant(str(key)), _]):
            return [f".{key}"]
    return []


def _walk(node: ast.AST, context: _Context) -> Iterator[tuple[ast.AST, _Context]]:
    """Yield all nodes, each with its context."""
    yield node, context
    owner, line, names = context.owner, context.line, context.local_names
    match node:
        case ast.ClassDef(name):
            context = _Context(name, line, names, context.function)
        case ast.FunctionDef() if context.function is None:
            context = _Context(owner, _first_line(node), _list_local_names(node), node)
        case ast.FunctionDef():
            context = _Context(owner, line, names, node)
        case ast.If():
            context = _Context(owner, line, names, context.function, node)
    for child in ast.iter_child_nodes(node):
        yield from _walk(child, context)


def _list_local_names(function: ast.FunctionDef) -> frozenset[str]:
    names: set[str] = set()
    declared_global: set[str] = set()
    for node in ast.walk(function):
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name):
                names.add(name)
            case ast.Global(declared):
                declared_global.update(declared)
    return frozenset(names - declared_global)


def _pair_up(target: ast.expr, value: ast.expr) -> list[tuple[ast.expr, ast.expr]]:
    """Return each target of an assignment with its value, as in `total, start = 0, time()`."""
    if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        return list(zip(target.elts, value.elts, strict=False))
    return [(target, value)]


def _first_line(function: ast.FunctionDef) -> int:
    return min([function.lineno, *(each.lineno for each in function.decorator_list)])


def _last_word(node: ast.AST) -> str:
    return str(getattr(node, "attr", getattr(node, "id", "")))
