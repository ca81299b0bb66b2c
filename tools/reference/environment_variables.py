"""Generates environment-variables.md from the table in this file."""

from __future__ import annotations

from reference import markdown as md

INTRODUCTION = """# Environment variables

To set a variable for all ranks of a batch job, use the `--env` option of `hpctrain submit`, or
the `[environment]` section of a [site profile](../guides/site-profiles.md):

```sh
hpctrain submit my.toml --scheduler slurm --nodes 4 --env HPCTRAIN_DATA=/scratch/data
```"""

VARIABLES: dict[str, dict[str, str]] = {
    "Variables that configure hpctrain": {
        "HPCTRAIN_DATA": "The folder that contains the datasets. If `data.root` is not set, "
        "hpctrain searches for relative data paths in this folder and then in the working "
        "directory. `hpctrain data` downloads datasets into this folder.",
        "HPCTRAIN_DATA_MIRROR": "The base URL of a copy of the data folder, such as "
        "`file:///project/shared/data`. `hpctrain data` downloads from this URL instead of from "
        "the publisher of the dataset.",
        "HPCTRAIN_SITES": "A folder of site profiles. `--site NAME` searches this folder first, "
        "then `~/.config/hpctrain/sites`, and then the built-in profiles.",
        "HPCTRAIN_CONTINUE": "A run folder that this launch [continues]"
        "(../guides/checkpointing-and-fault-tolerance.md#which-run-a-launch-continues), although "
        "it began with other arguments or another configuration file, or before an edit. "
        "`hpctrain submit` passes it on to the job.",
        "HPCTRAIN_NEW_AFTER_EDIT": "With 1, a launch [begins a new run]"
        "(../guides/checkpointing-and-fault-tolerance.md#which-run-a-launch-continues) after an "
        "edit of its script or its settings files, instead of being refused.",
        "HPCTRAIN_NETWORK": "The interface or subnet of [the network between nodes]"
        "(../guides/site-profiles.md#use-infiniband-or-choose-the-network-interface), such as "
        "`eth1`. Separate several with commas. By default, a submitted job chooses the fastest.",
        "HPCTRAIN_HOST": "The network interface (such as `ib0`) or the address at which the other "
        "nodes connect to rank 0 to start NCCL or `torch.distributed`. By default, each node tries "
        "the host name of rank 0 and then its addresses. Gloo follows this variable, except to a "
        "slower interface.",
        "HPCTRAIN_SYNC_BACKEND": "Set it to `mpi` if NCCL cannot connect your nodes. "
        "Synchronization rounds and custom exchanges on GPUs then pass "
        "through host memory. The default is `auto`.",
        "HPCTRAIN_HEARTBEAT_TIMEOUT": "The time for which a rank may be unresponsive before "
        "hpctrain aborts the run, such as `90` (seconds) or `30m`. The default is 90 seconds, and "
        "`0` disables the limit. Increase the limit if your code holds the GIL during one long "
        "call, or if you pause a rank in a debugger.",
        "HPCTRAIN_MPI_FIRST": "With `1`, `hpctrain train` and `hpctrain doctor` initialize MPI "
        "before they import PyTorch, which some Cray systems need.",
        "HPCTRAIN_REUSE_MEMORY": "On CPUs, `hpctrain train` lets glibc keep freed memory for the "
        "next steps, which saves time and can raise the peak memory. "
        "`0` turns this off, as for a run that barely fits. So does a preloaded "
        "allocator, a `MALLOC_*` variable, or a setting for malloc in `GLIBC_TUNABLES`. Scripts "
        "and the loader's workers are not affected.",
        "HPCTRAIN_EXIT_TIMEOUT": "The time that the other ranks get to finish after one rank has "
        "exited with an error code, such as `5m`. The default is 20 seconds.",
        "HPCTRAIN_NODE_TIMEOUT": "The time for which a node may not answer on the network before "
        "hpctrain aborts the run, such as `2m`. The default is 20 seconds.",
        "HPCTRAIN_RING": "Where the ring is used for all-reduces of 1 MiB or more: "
        "`always`, `never`, or by default `auto`, which means over TCP and unless a rank's piece "
        "would be tiny. With libraries other than Open MPI, the ring needs `always` on a single "
        "node and for Horovod, and a resumed run keeps its value unless you set one.",
        "HPCTRAIN_CACHES": "The folder in which hpctrain creates a private directory for "
        "[compiled kernels](../guides/slurm-and-pbs.md#compiled-kernels), in place of "
        "`~/.cache/hpctrain`. The compiler caches of other libraries also move there.",
        "HPCTRAIN_JOB_CACHES": "A node-local folder for the compiler caches of one job. The "
        "default is the system's temporary folder. Generated job scripts and the images set it.",
        "OMP_PLACES OMP_PROC_BIND GOMP_CPU_AFFINITY KMP_AFFINITY KMP_HW_SUBSET "
        "KMP_PLACE_THREADS": "OpenMP's [binding variables]"
        "(../guides/slurm-and-pbs.md#cores-and-threads). A rank removes them, and stays on the "
        "cores that they list, if any.",
        "HPCTRAIN_REMOVED_BINDING": "Set by hpctrain to the binding variables that it has removed.",
    },
    "Standard variables that hpctrain reads": {
        "OMP_NUM_THREADS": "The number of PyTorch threads per rank, unless `train.threads` is set. "
        "Generated job scripts set this variable to the number of CPU cores per rank.",
        "TMPDIR": "The folder for temporary files. hpctrain bind-mounts this folder in containers.",
        "NO_COLOR": "Any non-empty value disables colors in the progress display.",
        "COLUMNS": "The width of the progress display. The default is the width of the terminal, "
        "or 120 columns without a terminal.",
        "CI": 'If `record.progress` is `"auto"`, any non-empty value selects plain progress lines '
        "instead of a progress bar.",
        "TERM": 'If `record.progress` is `"auto"`, an empty value or `dumb` selects plain progress '
        "lines instead of a progress bar.",
        "LC_ALL LC_CTYPE LANG": "If the locale is not UTF-8, the progress display uses only ASCII.",
        "http_proxy https_proxy no_proxy": "The proxy settings for downloads by `hpctrain data`.",
        "CXX": "The C++ compiler with which `hpctrain horovod` builds Horovod.",
        "HOROVOD_NCCL_HOME": "The NCCL installation that `hpctrain horovod` builds against.",
        "HOROVOD_CYCLE_TIME": "Horovod's polling interval in milliseconds. If you set this "
        "variable, Horovod polls instead of running on demand.",
        "HOROVOD_FUSION_THRESHOLD": "The size of Horovod's tensor fusion buffer. If this variable "
        "is not set, hpctrain sets it to `0`. With any other value, the sums of gradients can "
        "differ between runs.",
        "NCCL_DEBUG": "NCCL's log level. If you set it, here or in one of NCCL's files, "
        "hpctrain cannot detect and report which network NCCL uses between nodes.",
        "SLURM_JOB_END_TIME": "The end of the job as a Unix time, which SLURM sets. hpctrain "
        "writes a checkpoint and exits before this time.",
    },
    "Variables that `hpctrain run` sets for a script": {
        "HPCTRAIN_OUT": "The absolute path of the run folder, set if you pass `--out`. This "
        "variable overrides the `out` argument of the first `hpctrain.track`.",
        "PYTHONHASHSEED": "`0`, unless you have set it. A set of strings then has the same order "
        "on every rank and in every job.",
        "HPCTRAIN_WALLTIME": "The time limit in seconds, set if you pass `--walltime`. If the "
        "script also passes `walltime` to `hpctrain.track`, the shorter limit applies.",
        "HPCTRAIN_START_FOLDER": "The working directory in which the script was started. A "
        "relative `out` argument of `hpctrain.track` is resolved against this directory.",
        "TORCHINDUCTOR_CACHE_DIR": "The cache of `torch.compile`. If this variable is not set, "
        "hpctrain sets it to a private folder in `HPCTRAIN_CACHES` or `HPCTRAIN_JOB_CACHES`.",
        "TORCH_EXTENSIONS_DIR PYTORCH_KERNEL_CACHE_PATH TRITON_CACHE_DIR MIOPEN_USER_DB_PATH "
        "MIOPEN_CUSTOM_CACHE_DIR MPLCONFIGDIR": "The caches of other "
        "libraries. If `HPCTRAIN_CACHES` or `HPCTRAIN_JOB_CACHES` is set, hpctrain points each of "
        "these variables that is not already set to a private folder there.",
    },
    "Variables that `--ddp` sets in place of torchrun": {
        "RANK ROLE_RANK": "The global rank of the process, counted from 0.",
        "WORLD_SIZE ROLE_WORLD_SIZE": "The total number of ranks.",
        "LOCAL_RANK": "The index of the rank's GPU among the GPUs that the rank can see. If each "
        "rank sees only one GPU, the value is 0 on all ranks. For a rank without its own GPU, the "
        "value is the rank's position on its node.",
        "LOCAL_WORLD_SIZE": "The number of ranks on this node.",
        "GROUP_RANK": "The index of this node, counted from 0.",
        "GROUP_WORLD_SIZE": "The number of nodes.",
        "MASTER_ADDR": "The address at which this node can reach rank 0.",
        "MASTER_PORT": "A free TCP port on the node of rank 0.",
        "ROLE_NAME": "Always `default`.",
        "TORCHELASTIC_RUN_ID": "A random identifier of this launch.",
        "TORCHELASTIC_RESTART_COUNT": "The number of the job's earlier attempts.",
        "TORCHELASTIC_MAX_RESTARTS": "Always `0`, because the job script restarts all ranks.",
        "ACCELERATE_USE_CPU": "`true` on a node without GPUs, unless you have set it.",
        "TORCHELASTIC_USE_AGENT_STORE": "Always `False`, because rank 0 serves the TCP store.",
    },
    "Variables that job scripts use": {
        "HPCTRAIN_ATTEMPT": "The number of the attempt with which a follow-up job starts. The job "
        "script compares the number with `--max-attempts` and then unsets this variable.",
        "HPCTRAIN_SUCCEEDS": "The ID of the job that a follow-up job replaces. If that job still "
        "holds the lock on the run folder, the follow-up job takes over the lock immediately.",
        "HPCTRAIN_ALLOCATION": "The job ID, the number of nodes and the Unix time at which the job "
        "started, separated by spaces. hpctrain uses these values to count node-hours.",
        "HPCTRAIN_CODE": "The archive of frozen code that the ranks run.",
        "HPCTRAIN_FAILED_NODES": "The file in which the ranks list a node that is lost or whose "
        "GPU has failed.",
        "HPCTRAIN_STOP_SIGNAL": "The `--stop-signal` of a program that runs with `--checkpoints`.",
        "HPCTRAIN_STALL": "The value of `--stall` in seconds, or `0` if it is off.",
        "HPCTRAIN_MIN_NODES": "The value of `--min-nodes`, if the job may continue on fewer nodes.",
        "HPCTRAIN_REPORTS": "The folder in which a failing rank describes its exception. After a "
        "failure, the job script kills the processes that have this attempt's value.",
        "HPCTRAIN_PALS_SIZE": "The number of ranks, for a PALS that sets no `PMI_SIZE`.",
        "HPCTRAIN_WHOLE_NODES": "Set in an exclusive PBS job, for the warning about idle cores.",
        "PYTHONUNBUFFERED": "Set to `1`, so that output appears in the job's log immediately.",
    },
}
"""The description of each variable, by heading. A key may hold several names."""

INTERNAL = {
    "HPCTRAIN_COMPLETE": "with a leading underscore: the shell asks for tab completion",
    "HPCTRAIN_SIGNAL_HELD": "SIGUSR1 is blocked until the script has imported hpctrain",
    "HPCTRAIN_DRAWS_REPEATED": "a rank has taken its stored seeds, so its subprocesses must not",
    "HPCTRAIN_REPORT_START": "the starting Python is a rank, and reports its failures",
}
"""Variables through which hpctrain talks to itself, and which the page therefore leaves out."""


def listed_names() -> list[str]:
    """Return the names of all variables on the page."""
    return [name for group in VARIABLES.values() for names in group for name in names.split()]


def render() -> list[str]:
    """Return the blocks of the page."""
    blocks = [INTRODUCTION]
    for heading, group in VARIABLES.items():
        rows = [(f"`{names.replace(' ', '`, `')}`", text) for names, text in group.items()]
        blocks += [f"## {heading}", md.table(("Variable", "Description"), rows)]
    return blocks
