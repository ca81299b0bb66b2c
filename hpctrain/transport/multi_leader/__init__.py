"""Multi-leader groups: each member of a group sums some slices of a vector for the whole group.

    slice_routes.py         who leads which slice; start here
    slice_routes_host.py    sends along these routes over MPI, for top-k
    slice_routers.py        sends along them over MPI or NCCL, for 4 bits

What a leader does with a sum depends on the method: `exchange/topk/step.py` selects its largest
elements, and `compress/int4/allreduce.py` rounds it.
"""
