// hpctrain's addition to Horovod: a mode in which the background thread runs only on demand.
//
// Horovod's thread starts a negotiation in every cycle, and spins in MPI until the threads of the
// other ranks join in. On CPUs, that takes a core from the model. In this mode, the thread sleeps
// until its rank has a tensor, and then waits for the other ranks in short sleeps.
//
// Every cycle is collective, so the mode requires that all ranks submit the same tensors. It does
// not work with hvd.join or with process sets, and Horovod's stall check never runs.
//
// `horovod_patches.py` includes this file in operations.cc, and `transport/horovod_on_demand.py`
// calls the two exported functions.

#include <mpi.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <mutex>
#include <thread>

namespace hpctrain {

// The thread of a rank that exits without a shutdown may still use this, so it is never freed.
struct OnDemand {
  std::atomic<bool> is_on{false};
  std::mutex mutex;
  std::condition_variable cycle_ended;
  std::uint64_t n_cycles = 0;
};
static OnDemand& on_demand = *new OnDemand;

// Waits until all ranks have called this function, without holding a core. Collective.
static void WaitForAllRanks(MPI_Comm comm) {
  using Clock = std::chrono::steady_clock;
  const Clock::duration spin = std::chrono::microseconds(50);
  const Clock::duration max_delay = std::chrono::milliseconds(2);

  // A barrier has about log2(size) rounds, and each of them can find a rank asleep.
  int size;
  MPI_Comm_size(comm, &size);
  int n_rounds = 1;
  while ((1 << n_rounds) < size) {
    ++n_rounds;
  }

  MPI_Request request;
  MPI_Ibarrier(comm, &request);
  const Clock::time_point began = Clock::now();
  int is_done = 0;
  while (MPI_Test(&request, &is_done, MPI_STATUS_IGNORE) == MPI_SUCCESS && !is_done) {
    // The sleeps lengthen the wait by an eighth at most.
    const Clock::duration waited = Clock::now() - began;
    if (waited > spin) {
      std::this_thread::sleep_for(std::min(waited / 8, max_delay) / n_rounds);
    }
  }
}

// Wakes the callers of `horovod_wait_for_cycle`.
static void EndCycle() {
  std::lock_guard<std::mutex> guard(on_demand.mutex);
  ++on_demand.n_cycles;
  on_demand.cycle_ended.notify_all();
}

} // namespace hpctrain

extern "C" {

// Turns the mode on for the next horovod_init. A shutdown turns it off again.
void horovod_run_on_demand() { hpctrain::on_demand.is_on = true; }

// Returns the number of ended cycles once it differs from `n_seen`, or after the timeout.
std::uint64_t horovod_wait_for_cycle(std::uint64_t n_seen, int timeout_ms) {
  hpctrain::OnDemand& state = hpctrain::on_demand;
  std::unique_lock<std::mutex> lock(state.mutex);
  state.cycle_ended.wait_for(lock, std::chrono::milliseconds(timeout_ms),
                             [&] { return state.n_cycles != n_seen; });
  return state.n_cycles;
}

} // extern "C"
