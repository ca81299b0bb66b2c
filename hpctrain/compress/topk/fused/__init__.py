"""Top-k's kernels for GPUs, in Triton.

    shard_ops.py      `TritonKernels`, which launches the next two files' kernels
    select.py         accumulates, and finds the exact threshold of a selection
    codec.py          writes the selected elements into messages, and adds messages up
    matrix_ops.py     `TritonMatrixKernels`, which launches the next two files' kernels
    passes.py         the passes over all matrices of a bucket or of the model
    bases.py          moves the bases of the low-rank part
    tables.py         the sizes and the tables that launchers and kernels share
    lookup.py         how a kernel reads these tables, and finds an element and its weight
    check.py          compares all of them with the reference

Replicas must compute identical bits, and so must a resumed run. So no result depends on the order
in which programs run: floats are summed in a fixed order, and only integers are added atomically.
Sizes and addresses come from small tables in GPU memory, which are uploaded once. That keeps a
launch short, and lets one compiled kernel serve all shapes.
"""
