// Mixes generates loads for members whose memory the kernel limits, and exits with 1 if Daymark has a fault:
//
//   - a member ends, for example because the kernel kills it;
//   - a watcher gets wrong events, or is cancelled by the only member;
//   - a read fails or is wrong, or a write is refused for the size of its response;
//   - another call fails or a watcher is cancelled, and etcd gets through the same steps within the same limit.
//
// etcd runs only for the mixes in which something has failed. The program needs strace, and the right to create control
// groups below its own. With cgroup v2, it must be alone in its group: start it by `systemd-run --scope -p Delegate=yes`.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/mem"
)

var (
	daymark = flag.String("daymark", "", "the program under test")
	etcd    = flag.String("etcd", "etcd", "the judge")
	seed    = flag.Uint64("seed", 1, "the seed of the first mix; the others have the following ones")
	count   = flag.Uint64("mixes", 200, "the number of mixes")
	jobs    = flag.Int("jobs", 3, "the number of mixes at a time")
	cores   = flag.Int("cores", 64, "the cores of a large host; 0 for a program without --daymark-cores")
	list    = flag.Bool("list", false, "only print the mixes")
)

// The client would otherwise use as much CPU as the members: gRPC clears a buffer of 1 MiB for each message above 32 KiB,
// and each garbage collection scans thousands of stacks.
func init() {
	var sizes []int
	for size := 256; size <= 2<<20; size *= 2 {
		sizes = append(sizes, size, size+size/4)
	}
	experimental.SetDefaultBufferPool(mem.NewTieredBufferPool(sizes...))
	debug.SetGCPercent(400)
	debug.SetMemoryLimit(3 << 30)
}

// All copies of the range that a crowd or the lists of a step receive. That is twice the smallest member's memory, and
// takes about a second.
const copiesBytes = 400_000_000

// A mix is a cluster and a load. Its seed decides everything but the timing.
type mix struct {
	seed                                      uint64
	limitMiB, members, netThreads, syncMillis int
	inTenant                                  bool
	valueBytes, keys, connections, atOnce     int
	watchers, steps                           []string
	// The megabytes of small values that the step "store" writes outside the range of the other steps.
	storedMB int
	// 0 stands for those of this machine.
	cores int
	// Further watchers of the range, all of one kind. If they resume, they get the whole history after the last step.
	crowd        int
	crowdKind    string
	crowdResumes bool
}

func pick[T any](random *rand.Rand, choices ...T) T {
	return choices[random.IntN(len(choices))]
}

func generate(seed uint64) mix {
	random := rand.New(rand.NewPCG(seed, 0))
	m := mix{
		seed:        seed,
		limitMiB:    pick(random, 192, 192, 512, 2048),
		members:     pick(random, 1, 1, 1, 3),
		netThreads:  pick(random, 1, 2, 4),
		syncMillis:  pick(random, 0, 0, 0, 10, 100),
		inTenant:    random.IntN(5) == 0,
		connections: pick(random, 1, 1, 4, 40),
		atOnce:      pick(random, 30, 400, 1000, 4000),
		valueBytes:  pick(random, 10, 500, 5000, 50_000, 1_000_000),
	}
	if random.IntN(2) == 0 {
		// Separate values and small requests; frames and large values; short reads; windows; stream queues; batches.
		m.valueBytes = pick(random, 2, 16, 32, 64, 256, 1024)<<10 + pick(random, -200, -1, 0, 200)
	}
	megabytes := pick(random, 12, 25, 60, 250)
	if m.members > 1 || m.syncMillis > 10 {
		megabytes = min(megabytes, 60)
	}
	m.keys = min(4000, megabytes*1_000_000/m.valueBytes)
	for range random.IntN(4) {
		m.watchers = append(m.watchers, pick(random, "other-key", "plain", "prev-kv", "prev-kv", "unread"))
	}
	m.steps = []string{pick(random, "fill", "puts")}
	lists := pick(random, "lists", "stream-lists", "txn-lists", "write-lists", "json-lists")
	if megabytes < 250 {
		m.steps = append(m.steps, pick(random, "updates", "swaps", "gets", lists, "updates+"+lists))
	} else {
		m.steps = append(m.steps, lists)
	}
	m.steps = append(m.steps, pick(random, "deletes", "takes", "txn-deletes", "range-delete", "range-take", "revokes", "expiry"))
	if random.IntN(6) == 0 {
		m.steps = slices.Insert(m.steps, 1, "conflicts")
	}
	if random.IntN(8) == 0 {
		m.steps[random.IntN(2)] += besideUploads
	}
	if random.IntN(5) == 0 {
		m.storedMB, m.steps = pick(random, 30, 30, 70), slices.Insert(m.steps, 0, "store")
	}
	if random.IntN(4) == 0 {
		m.cores, m.netThreads = *cores, 0
	}
	if random.IntN(6) == 0 {
		m.crowd, m.crowdKind = pick(random, 10, 30, 30, 100), pick(random, "plain", "prev-kv", "prev-kv", "prev-kv")
		m.crowdResumes = random.IntN(2) == 0
		m.keys = min(m.keys, copiesBytes/m.crowd/max(m.valueBytes, 3000))
	}
	return m
}

// judge runs a mix, and says what has happened and whether that is a fault.
func judge(ctx context.Context, groups *groups, m mix) (string, bool) {
	ours := run(ctx, groups, m, *daymark, len(m.steps))
	usage := fmt.Sprintf("%d MiB", ours.peakMiB)
	switch {
	case ours.err == nil:
		return usage, false
	case errors.Is(ours.err, errBroken) || errors.Is(ours.err, errSetup):
		return fmt.Sprintf("%s; %v", usage, ours.err), true
	case ours.fatal != nil:
		return fmt.Sprintf("%s; %v", usage, ours.fatal), true
	}
	m.inTenant, m.netThreads, m.cores = false, 0, 0
	theirs := run(ctx, groups, m, *etcd, ours.step+1)
	if theirs.err == nil {
		return fmt.Sprintf("%s; %v; etcd serves it in %d MiB%s", usage, ours.err, theirs.peakMiB, ours.log), true
	}
	return fmt.Sprintf("%s; %v; etcd fails, too: %.100v", usage, ours.err, theirs.err), errors.Is(theirs.err, errSetup)
}

func runAll() error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	groups, err := openGroups()
	if err != nil {
		return err
	}
	defer groups.close()
	var next, faults atomic.Uint64
	var workers sync.WaitGroup
	for range *jobs {
		workers.Go(func() {
			for number := next.Add(1); number <= *count && ctx.Err() == nil; number = next.Add(1) {
				m := generate(*seed + number - 1)
				begun := time.Now()
				text, isFault := judge(ctx, groups, m)
				if ctx.Err() != nil {
					return
				}
				verdict := "ok"
				if isFault {
					verdict = "FAULT"
					faults.Add(1)
				}
				fmt.Printf("%s %+v\n    %.1f s, %s\n", verdict, m, time.Since(begun).Seconds(), text)
			}
		})
	}
	workers.Wait()
	if faults.Load() > 0 {
		return fmt.Errorf("%d of %d mixes have faults; repeat one with -mixes 1 -seed SEED", faults.Load(), *count)
	}
	return ctx.Err()
}

func main() {
	flag.Parse()
	if *list {
		for number := range *count {
			fmt.Printf("%+v\n", generate(*seed+number))
		}
		return
	}
	if *daymark == "" || *jobs < 1 {
		flag.Usage()
		os.Exit(2)
	}
	if err := runAll(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	fmt.Printf("%d mixes have no fault\n", *count)
}
