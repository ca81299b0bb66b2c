"""The lines of a job script that put a container between the launcher and hpctrain.

A preemption sends SIGTERM to every process of a job, and two of Apptainer's own processes do not
survive it (measured with 1.4.5). With --sharens the ranks die at once. For an ordinary user a FUSE
process serves the image file, and after its death the ranks end with a bus error. Apptainer resets
the signal mask, so the signal cannot be blocked for them. A job that may be preempted therefore
runs without --sharens, from a copy of the image that is unpacked on each node.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.launch.container import exec_words
from hpctrain.launch.job_spec import Job, path_word, quoted
from hpctrain.launch.launcher_args import words
from hpctrain.launch.site_profile import Site

_UNPACK = r"""
# A preemption sends SIGTERM to every process of the job. Apptainer's shared namespace and its mount
# of the image file would end, and the ranks with them. So each node unpacks the image.
unpack='trap : TERM
folder=$1 image=$2
shift 2
mkdir -p -m 700 "$folder" && [ -O "$folder" ] && [ ! -L "$folder" ] || exit 73
exec 9>"$folder/users" && flock --shared 9
{
    flock 8
    # Jobs that were killed have left their copies, which nobody holds any more.
    find "${folder%/*}" -maxdepth 1 -name "hpctrain-image.*" -type d -uid "$UID" -mmin +10 \
        -exec flock --nonblock {}/users rm -rf {} ";"
    [ -e "$folder/image" ] ||
        APPTAINER_TMPDIR=$folder SINGULARITY_TMPDIR=$folder \
            "$1" --silent build --notest --fix-perms --sandbox "$folder/image" "$image" || {
        echo "$HOSTNAME: cannot unpack $image in $folder: a preemption will not save first" >&2
        rm -rf "$folder/image" && ln -s "$(realpath "$image")" "$folder/image"
    }
} 8>"$folder/lock"
# In namespaces of their own, the ranks of a node may not read the memory of each other directly.
export UCX_TLS=${UCX_TLS:-^cma} UCX_POSIX_USE_PROC_LINK=n FI_SHM_DISABLE_CMA=1
export OMPI_MCA_btl_vader_single_copy_mechanism=none
command=() spent=$SECONDS
for word; do  # hpctrain counts its walltime from its own start
    [[ $word != -- ]] || spent=
    [[ -z $spent || $word != --walltime=* ]] || word=--walltime=$((${word#*=} - spent))
    command+=("$word")
done
"${command[@]}" 9>&-
code=$?
trap "" TERM
flock --unlock 9 && flock --wait 10 9 && flock --unlock 9 &&  # the last rank of the node has ended
    rm -rf "$folder" 2>/dev/null
exit "$code"'
if [ -n "$preemptible" ] && [ -f "$image" ]; then
    copy=$(mktemp -ut hpctrain-image.XXXXXXXXXX)
    echo "job $job: it may be preempted, so each node unpacks $image in $copy"
    launch+=(bash -c "$unpack" unpack "$copy" "$image")
    image=$copy/image
fi
"""


def container_lines(job: Job, site: Site, find_preemptible: Sequence[str]) -> list[str]:
    """Return the lines that append the container's command to the array `launch`. Local, pure.

    Args:
        job: The job, which has a container.
        site: The site; its key `preemptible` wins over the scheduler's answer.
        find_preemptible: Lines that ask the scheduler and set `preemptible`; none if it cannot say.
    """
    gpu_placeholder = "gpu"
    command = exec_words(
        job.container,
        program=site.container,
        binds=[*site.binds, *job.binds],
        flags=site.container_flags,
        sharens=False,
        gpu=gpu_placeholder,
    )
    cut = command.index(gpu_placeholder)
    program, options = command[:cut], command[cut + 1 : -1]
    lines = [f"image={quoted(path_word(job.container))}"]
    if site.preemptible is None and find_preemptible:
        lines += [*find_preemptible, *_UNPACK.strip().splitlines()]
    elif site.preemptible:
        lines += ["preemptible=yes", *_UNPACK.strip().splitlines()]
    else:
        lines.append("preemptible=")
    lines.append(f"launch+=({words(program)})")
    if site.sharens and site.container == "apptainer":
        trial = f'{words([*program, "--sharens", *site.container_flags])} "$image" true'
        lines += [
            "# One user namespace for the ranks of a node, where Apptainer can.",
            f'[ -z "$preemptible" ] && {trial} &>/dev/null && launch+=(--sharens)',
        ]
    if job.gpus_per_node:
        lines += [
            "[ ! -e /dev/nvidiactl ] || launch+=(--nv)",
            "[ ! -e /dev/kfd ] || launch+=(--rocm)",
        ]
    if job.staged:
        lines.append('launch+=(--bind "${TMPDIR:-/tmp}")  # the data are copied there')
    return [*lines, f'launch+=({words(options)}{" " if options else ""}"$image")']
