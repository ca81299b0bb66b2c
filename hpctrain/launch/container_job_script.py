"""Generates the job script lines that run hpctrain inside an Apptainer container.

Preemption sends SIGTERM to every process of a job, and two of Apptainer's own processes do not
survive it (measured with 1.4.5). With --sharens the ranks die at once. For an ordinary user a FUSE
process serves the image file, and after its death the ranks end with a bus error. Apptainer resets
the signal mask, so the signal cannot be blocked for them. A preemptible job therefore runs
without --sharens, from a copy of the image that is unpacked on each node.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.launch.container import apptainer_exec_argv
from hpctrain.launch.job_spec import BatchJob, disambiguate_path_arg, shell_quote
from hpctrain.launch.launcher_args import shell_join
from hpctrain.launch.site_profile import Site

_UNPACK_IMAGE_SCRIPT = r"""
# Preemption sends SIGTERM to every process of the job, which kills Apptainer's shared namespace and
# its FUSE mount of the image, and the ranks with them. So each node runs from an unpacked image.
unpack='trap : TERM
folder=$1 image=$2
shift 2
mkdir -p -m 700 "$folder" && [ -O "$folder" ] && [ ! -L "$folder" ] || exit 73
exec 9>"$folder/users" && flock --shared 9
{
    flock 8
    # Remove stale copies that killed jobs left behind: nobody holds their locks.
    find "${folder%/*}" -maxdepth 1 -name "hpctrain-image.*" -type d -uid "$UID" -mmin +10 \
        -exec flock --nonblock {}/users rm -rf {} ";"
    [ -e "$folder/image" ] ||
        APPTAINER_TMPDIR=$folder SINGULARITY_TMPDIR=$folder \
            "$1" --silent build --notest --fix-perms --sandbox "$folder/image" "$image" || {
        echo "$HOSTNAME: cannot unpack $image in $folder: no checkpoint on preemption" >&2
        rm -rf "$folder/image" && ln -s "$(realpath "$image")" "$folder/image"
    }
} 8>"$folder/lock"
# Ranks in separate user namespaces cannot use single-copy transfers (CMA).
export UCX_TLS=${UCX_TLS:-^cma} UCX_POSIX_USE_PROC_LINK=n FI_SHM_DISABLE_CMA=1
export OMPI_MCA_btl_vader_single_copy_mechanism=none MPIR_CVAR_CH4_CMA_ENABLE=0
command=() elapsed_s=$SECONDS
for arg; do  # subtract the time spent unpacking from --walltime
    [[ $arg != -- ]] || elapsed_s=
    [[ -z $elapsed_s || $arg != --walltime=* ]] || arg=--walltime=$((${arg#*=} - elapsed_s))
    command+=("$arg")
done
"${command[@]}" 9>&-
code=$?
trap "" TERM
flock --unlock 9 && flock --wait 10 9 && flock --unlock 9 &&  # wait for the last rank of the node
    rm -rf "$folder" 2>/dev/null
exit "$code"'
if [ -n "$preemptible" ] && [ -f "$image" ]; then
    unpack_dir=$(mktemp -ut hpctrain-image.XXXXXXXXXX)
    echo "job $job: it may be preempted, so each node unpacks $image in $unpack_dir"
    container=(bash -c "$unpack" unpack "$unpack_dir" "$image")
    image=$unpack_dir/image
fi
"""


def render_container_launch(
    job: BatchJob, site: Site, find_preemptible: Sequence[str]
) -> list[str]:
    """Return the lines of a batch job script that make each rank run in an Apptainer container.

    They set the bash array `container`, which goes before a rank's command, and the array
    `hpctrain`, with which the script itself runs the image's hpctrain.

    Args:
        job: The job, which has a container.
        site: The site; its key `preemptible` wins over the scheduler's answer.
        find_preemptible: Lines that query the scheduler and set `preemptible`; may be empty.
    """
    # Only the job can detect its GPUs, so the command is split where their flag belongs.
    gpu_placeholder = "gpu"
    command = apptainer_exec_argv(
        job.container,
        program=site.container,
        binds=[*site.binds, *job.binds],
        flags=site.container_flags,
        sharens=False,
        gpu=gpu_placeholder,
    )
    cut = command.index(gpu_placeholder)
    program = command[:cut]
    options = command[cut + 1 : -1]  # without the image, which comes last
    lines = [f"image={shell_quote(disambiguate_path_arg(job.container))}"]
    lines.append(f"container=() options=({shell_join(options)})")
    if job.gpus_per_node:
        lines.append('[ ! -e /dev/nvidiactl ] || options=(--nv "${options[@]}")')
        lines.append('[ ! -e /dev/kfd ] || options=(--rocm "${options[@]}")')
    if job.stages_data:
        lines.append('options+=(--bind "${TMPDIR:-/tmp}")  # the dataset is staged there')
    lines.append('echo "job $job: container options: ${options[*]:-none}"')
    lines.append(f'hpctrain=({shell_join(program)} "${{options[@]}}" "$image" hpctrain)')
    if site.preemptible is None and find_preemptible:
        lines += [*find_preemptible, *_UNPACK_IMAGE_SCRIPT.strip().splitlines()]
    elif site.preemptible:
        lines += ["preemptible=yes", *_UNPACK_IMAGE_SCRIPT.strip().splitlines()]
    else:
        lines.append("preemptible=")
    lines.append(f"container+=({shell_join(program)})")
    if site.sharens and site.container == "apptainer":
        probe = f'{shell_join([*program, "--sharens", *site.container_flags])} "$image" true'
        lines += [
            "# Share one user namespace among the ranks of a node, if Apptainer supports it.",
            f'[ -z "$preemptible" ] && {probe} &>/dev/null && container+=(--sharens)',
        ]
    return [*lines, 'container+=("${options[@]}" "$image")']
