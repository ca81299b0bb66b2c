"""containers/*.def: sections, build arguments, shell syntax; the CUDA variant is a golden file.

No image is built here: tests/cluster builds them. UPDATE_GOLDEN=1 writes the golden file.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from dataclasses import dataclass, field
from difflib import ndiff
from pathlib import Path

import pytest

from hpctrain.launch.container_definitions import CUDA_ARGS_FILE, DEFINITION_FILES, ROCM_ARGS_FILE
from hpctrain.launch.container_image import LABEL_MPI

ROOT = Path(__file__).resolve().parents[3]
GOLDEN = ROOT / "tests" / "golden" / "hpctrain-cuda.def"
FILES = [ROOT / name for name in DEFINITION_FILES.values()]
SHELL = ("post", "environment", "runscript", "test")
PLACE = re.compile(r"{{\s*(\w+)\s*}}")


@dataclass
class Stage:
    """One stage of a definition file, as Apptainer reads it: arguments belong to their stage."""

    text: str
    header: dict[str, str] = field(default_factory=dict)
    sections: dict[str, str] = field(default_factory=dict)

    @property
    def arguments(self) -> dict[str, str]:
        lines = self.sections["arguments"].splitlines()
        kept = [line.strip() for line in lines if line.strip() and not line.strip().startswith("#")]
        return dict(line.split("=", 1) for line in kept)


def stages(text: str) -> list[Stage]:
    """Split as Apptainer does: at `Bootstrap:` lines, then at lines that start with %."""
    by_name = []
    for part in re.split(r"(?m)^(?=Bootstrap:)", text)[1:]:
        stage = Stage(part)
        head, *sections = re.split(r"(?m)^%", part)
        for line in head.split("\n\n")[0].splitlines():
            key, value = line.split(":", 1)
            stage.header[key.lower()] = value.strip()
        for section in sections:
            first, _, body = section.partition("\n")
            assert first not in stage.sections, f"%{first} stands twice in one stage"
            stage.sections[first] = body
        by_name.append(stage)
    return by_name


def rendered(text: str, arguments: dict[str, str]) -> str:
    """The file with its arguments filled in, `given` before each stage's own defaults."""
    head = re.split(r"(?m)^(?=Bootstrap:)", text)[0]
    parts = [head]
    for stage in stages(text):
        values = stage.arguments | arguments
        parts.append(PLACE.sub(lambda match, known=values: known[match[1]], stage.text))
    return "".join(parts)


def argument_file(path: Path) -> dict[str, str]:
    return dict(line.split("=", 1) for line in path.read_text().splitlines())


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_definitions_have_the_expected_sections_and_copy_existing_files(file):
    build, final = stages(file.read_text())
    assert set(build.sections) == {"arguments", "files", "post"}
    assert set(final.sections) == {
        *("arguments", "files from build", "post", "environment", "runscript", "test"),
        *("labels", "help"),
    }
    assert build.header["stage"] == "build"
    assert final.header["stage"] == "final"
    files = stages(rendered(file.read_text(), {}))[0].sections["files"]
    copied = [shlex.split(line) for line in files.splitlines() if line.strip()]
    assert all((ROOT / source).exists() for source, _ in copied)
    # Lines of a section are indented: a line that is not would start a section or a stage.
    for stage in (build, final):
        for name, body in stage.sections.items():
            loose = [line for line in body.splitlines() if line and not line.startswith(" ")]
            assert not loose, f"%{name}: {loose}"


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_every_argument_has_a_default_and_is_used(file):
    for stage in stages(file.read_text()):
        used = set(PLACE.findall(stage.text))
        assert used == set(stage.arguments), f"stage {stage.header['stage']}"


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_definitions_use_no_empty_default_or_apptainer_only_variable(file):
    for stage in stages(file.read_text()):
        assert all(stage.arguments.values()), "SingularityCE drops an empty default"
        assert "APPTAINER_" not in stage.sections["post"]


@pytest.mark.parametrize("value", ["none", "", "A=80,90"])
def test_optional_arguments_reach_the_build_unless_they_are_none(value):
    given = dict.fromkeys(("certificates", "wheels", "torch_index", "horovod"), value)
    post = stages(rendered(FILES[0].read_text(), given))[0].sections["post"]
    settings, last_step = post[: post.index("apt-get")], post[post.index("set --") :]
    script = settings + last_step.replace("hpctrain horovod", "printenv")
    seen = subprocess.check_output(["sh", "-ec", script], text=True).splitlines()
    expected = "" if value == "none" else value
    for name in ("PIP_CERT", "PIP_FIND_LINKS", "PIP_EXTRA_INDEX_URL"):
        assert f"{name}={expected}" in seen
    assert ("A=80,90" in seen) is bool(expected)


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_the_two_stages_agree_on_their_common_arguments(file):
    build, final = (stage.arguments for stage in stages(file.read_text()))
    assert {name: build[name] for name in build.keys() & final.keys()} == {
        name: final[name] for name in build.keys() & final.keys()
    }


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("given", [None, CUDA_ARGS_FILE], ids=["cpu", "cuda"])
@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_shell_sections_parse(file, given, shell):
    values = argument_file(ROOT / given) if given else {}
    for stage in stages(rendered(file.read_text(), values)):
        for name in SHELL:
            if name in stage.sections:
                done = subprocess.run(
                    [shell, "-n"],
                    input=stage.sections[name],
                    capture_output=True,
                    text=True,
                    check=False,
                )
                assert done.returncode == 0, f"%{name}: {done.stderr}"


@pytest.mark.parametrize(("family", "name"), DEFINITION_FILES.items())
def test_the_image_label_names_the_mpi_family(family, name):
    lines = stages((ROOT / name).read_text())[-1].sections["labels"].split("\n")
    assert f"    {LABEL_MPI} {family}" in lines


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_versions_are_pinned(file):
    build, final = stages(file.read_text())
    for name in ("mpi", "torch"):
        assert "==" in build.arguments[name]
    lock = (ROOT / "tools/lock/torch.txt").read_text().split("\n")
    assert any(build.arguments["torch"].split("+")[0] == line for line in lock)
    for base in (build.arguments["build_from"], final.arguments["from"]):
        assert re.search(r":\S*\d{8}", base), f"{base} moves"
    *packages, users = re.findall(r"pip install (.*)", build.sections["post"])
    assert users == '"{{ torch }}" . -r requirements.txt'  # changes only what the user asks for
    assert all("-c tools/lock/dev.txt" in tokens or "--no-deps" in tokens for tokens in packages)


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_the_image_tests_that_numba_compiles(file):
    assert "check_kernels()" in stages(file.read_text())[-1].sections["test"]


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_the_final_stage_has_the_verbs_libraries(file):
    final = stages(file.read_text())[-1].sections
    assert {"libibverbs1", "ibverbs-providers", "librdmacm1"} <= set(final["post"].split())
    assert "libibverbs.so.1" in final["test"]


def test_the_open_mpi_version_matches_the_lock_file():
    lock = (ROOT / "tools/lock/openmpi.txt").read_text().split("\n")
    assert stages(FILES[0].read_text())[0].arguments["mpi"] in lock


def test_the_two_definitions_differ_only_in_their_mpi():
    """A change to only one of the files is usually an oversight."""
    texts = []
    for file in FILES:
        text = file.read_text()
        body = text[text.index("Bootstrap:") : text.index("%help")]
        texts.append(body.splitlines())
    changed = [line for line in ndiff(*texts) if line[0] in "+-"]
    tokens = ("mpi=", "mpirun", "mpiexec", "vendor", "ALLOW_RUN_AS_ROOT", "OPAL_PREFIX", LABEL_MPI)
    others = [line for line in changed if not any(word in line for word in tokens)]
    assert all(line.lstrip("+- ").startswith(("#", "hpctrain train")) for line in others), others


def test_the_cuda_variant_matches_its_golden_file_and_builds_with_nccl():
    arguments = argument_file(ROOT / CUDA_ARGS_FILE)
    for file in FILES:
        known = {name for stage in stages(file.read_text()) for name in stage.arguments}
        assert set(arguments) <= known
    text = rendered(FILES[0].read_text(), arguments)
    if os.environ.get("UPDATE_GOLDEN") == "1":
        GOLDEN.write_text(text)
    assert text == GOLDEN.read_text()
    build, final = stages(text)
    assert "-devel-" in build.header["from"]
    assert "-runtime-" in final.header["from"]
    assert "HOROVOD_GPU_OPERATIONS=NCCL" in build.sections["post"]


@pytest.mark.parametrize("file", FILES, ids=lambda path: path.name)
def test_rocm_variant_has_the_pinned_torch_for_the_rocm_of_its_base(file):
    arguments = argument_file(ROOT / ROCM_ARGS_FILE)
    build, final = stages(file.read_text())
    assert set(arguments) <= {*build.arguments, *final.arguments}
    torch, version = arguments["torch"].split("+rocm")
    assert torch == build.arguments["torch"]
    assert arguments["torch_index"].endswith(f"/rocm{version}")
    assert all(f":{version}-" in arguments[name] for name in ("from", "build_from"))
