# shellcheck shell=bash
# Runs the ranks, and the job's own calls of hpctrain, in an Apptainer or Singularity container.
#
# Preemption sends SIGTERM to every process of a job, and two of Apptainer's own processes do not
# survive it (measured with 1.4.5). With --sharens the ranks die at once. For an ordinary user a FUSE
# process serves the image file, and after its death the ranks end with a bus error. Apptainer resets
# the signal mask, so the signal cannot be blocked for them. A preemptible job therefore runs
# without --sharens, from a copy of the image that is unpacked on each node.

# Puts the array `container`, which is `apptainer exec OPTION... IMAGE`, before `train`.
prepare_container() {
    uses_container=yes
    local last=$((${#container[@]} - 1))
    local apptainer=("${container[@]:0:2}")
    local options=("${container[@]:2:last-2}")
    local image=${container[last]}
    if ((gpus_used > 0)); then
        [ ! -e /dev/nvidiactl ] || options=(--nv "${options[@]}")
        [ ! -e /dev/kfd ] || options=(--rocm "${options[@]}")
    fi
    say "container options: ${options[*]:-none}"
    hpctrain=("${apptainer[@]}" "${options[@]}" "$image" "${hpctrain[@]}")

    if [ -z "${may_be_preempted-}" ] && is_preemptible; then
        may_be_preempted=yes
    fi
    if [ "${may_be_preempted-}" != yes ]; then
        # The ranks of a node share one user namespace, if this Apptainer supports it.
        local test_run=("${apptainer[@]}" --sharens "${options[@]}" "$image" true)
        if [ "${sharens-}" != no ] && "${test_run[@]}" &>/dev/null; then
            apptainer+=(--sharens)
        fi
    else
        if [[ -f $image || $image = *://* ]]; then  # a sandbox is unpacked already
            local folder
            folder=$(mktemp -ut hpctrain-image.XXXXXXXXXX)
            say "it may be preempted, so each node unpacks $image in $folder"
            pack_function run_unpacked
            apptainer=("${packed[@]}" "$folder" "$image" "${apptainer[@]}")
            image=$folder/image
        fi
        pack_function run_without_single_copy
        apptainer=("${packed[@]}" "${apptainer[@]}")
    fi
    train=("${apptainer[@]}" "${options[@]}" "$image" "${train[@]}")
}

# On a node: runs a rank without single-copy transfers (CMA), which fail between user namespaces.
run_without_single_copy() {
    # Sets $1 to $2, unless a variable or a configuration file that the container sees sets it.
    export_default() {
        [ -z "${!1-}" ] || return
        grep -qsE "^\s*${1#OMPI_MCA_}\s*=" {~,"${UCX_CONFIG_DIR:-.}",.}/ucx.conf \
            ~/.openmpi/mca-params.conf || export "$1=$2"
    }
    export_default UCX_TLS ^cma
    export_default UCX_POSIX_USE_PROC_LINK n
    export_default FI_SHM_DISABLE_CMA 1
    export_default OMPI_MCA_btl_vader_single_copy_mechanism none
    export_default MPIR_CVAR_CH4_CMA_ENABLE 0
    exec "$@"
}

# On a node: unpacks the image $2 in the folder $1, and runs the other arguments as a rank.
# The node's first rank unpacks the image, and its last rank removes the folder.
run_unpacked() {
    trap : TERM
    # With +x, the rank still inherits variables that have the names of these local ones.
    local +x folder=$1 image=$2
    shift 2
    (umask 077 && mkdir -p "$folder") || exit "$EXIT_CANNOT_WRITE"
    [[ -O $folder && ! -L $folder ]] || exit "$EXIT_CANNOT_WRITE"
    # Each rank holds a shared lock on this file while it runs.
    exec 9>"$folder/users" && flock --shared 9
    {
        flock 8
        # Remove the copies that killed jobs have left behind: nobody holds their locks.
        find "${folder%/*}" -maxdepth 1 -name "hpctrain-image.*" -type d -uid "$UID" -mmin +10 \
            -exec flock --nonblock {}/users rm -rf {} ";"
        local +x build=("$1" --silent build --notest --fix-perms --sandbox "$folder/image" "$image")
        if [[ ! -e $folder/image && ! -L $folder/image ]] &&
            ! env {APPTAINER,SINGULARITY}_TMPDIR="$folder" "${build[@]}"; then
            echo "$HOSTNAME: cannot unpack $image in $folder: no checkpoint on preemption" >&2
            rm -rf "$folder/image" && ln -s "$(realpath -m "$image")" "$folder/image"
        fi
    } 8>"$folder/lock"

    # Subtract the time of the unpacking from hpctrain's --walltime, which precedes any `--`.
    local +x word rank_command=() elapsed_s=$SECONDS
    for word; do
        [ "$word" != -- ] || elapsed_s=''
        if [[ -n $elapsed_s && $word = --walltime=* ]]; then
            word=--walltime=$((${word#*=} - elapsed_s))
        fi
        # If a URI could not be unpacked, the link to it leads nowhere.
        [[ $word != "$folder/image" || -e $word ]] || word=$image
        rank_command+=("$word")
    done
    "${rank_command[@]}" 9>&-
    local rank_code=$?

    trap "" TERM
    flock --unlock 9
    if flock --wait 10 9; then  # no other rank of this node is running
        flock --unlock 9
        rm -rf "$folder" 2>/dev/null
    fi
    exit "$rank_code"
}
