// Mixes generates loads for members whose memory the kernel limits, and exits with 1 if Daymark has a fault:
//
//   - a member ends, for example because the kernel kills it;
//   - a response is dropped: it breaks off, or a write is applied and gets none;
//   - an ordinary client misses its deadline beside slow clients;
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
	"strings"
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
	only    = flag.String("only", "", "skip the mixes whose printed form lacks this text")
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
	slow         slowPlan
	// Whether the slow clients are on the follower, which the last step then does not stop.
	hasBusyFollower bool
}

func (m mix) isSelected() bool {
	return strings.Contains(fmt.Sprintf("%+v", m), *only)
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
	switch draw := random.IntN(12); {
	case draw == 0:
		return generateLargeDelete(random, seed)
	case draw <= 5:
		m.slow = generateSlow(random, len(m.steps))
		// The time that the slow clients take is saved here.
		m.keys = min(m.keys, 25_000_000/m.valueBytes)
	}
	return m
}

// generateLargeDelete makes a mix in which the leader admits a delete of almost the largest size, while a follower with the
// same memory serves a watcher and slow lists. It uses no tenant for the delete, because tenants have a lower limit.
func generateLargeDelete(random *rand.Rand, seed uint64) mix {
	m := mix{
		seed:            seed,
		limitMiB:        pick(random, 192, 256, 256, 320),
		members:         3,
		netThreads:      pick(random, 1, 2, 4),
		connections:     1,
		atOnce:          1,
		valueBytes:      pick(random, 500, 2000, 2000, 2000),
		watchers:        []string{pick(random, "other-key", "plain", "prev-kv", "unread")},
		steps:           []string{"batches", pick(random, "range-delete", "range-take", "revokes")},
		hasBusyFollower: true,
		slow: slowPlan{
			kinds: []string{pick(random, "lists", "lists", "sorted-lists"), "unread-lists"}, step: 1,
			connections: 60, unreadConnections: 8, keys: 8000, valueBytes: 1500, inOwnTenant: true,
		},
	}
	m.keys = deletableKeys(m.limitMiB, m.valueBytes) * pick(random, 80, 95, 95) / 100
	return m
}

// deletableKeys is the size of the largest delete of small values, by "Large writes" in docs/reference/limits.md.
func deletableKeys(limitMiB, valueBytes int) int {
	const keyMemoryBytes, recordBytes = 800, 64
	return min(limitMiB<<20/2, (limitMiB-96)<<20*5/8) / (keyMemoryBytes + 2*(recordBytes+valueBytes))
}

// A tally counts the faults of one or more mixes.
type tally struct {
	mixes, faultyMixes, killed, dropped, refused int
}

func (t *tally) add(other tally) {
	t.mixes += other.mixes
	t.faultyMixes += other.faultyMixes
	t.killed += other.killed
	t.dropped += other.dropped
	t.refused += other.refused
}

// judge runs a mix, and returns what has happened and its faults.
func judge(ctx context.Context, groups *groups, m mix) (string, tally) {
	ours := run(ctx, groups, m, *daymark, len(m.steps))
	text := fmt.Sprintf("%d MiB", ours.peakMiB)
	if ours.err == nil {
		return text, tally{mixes: 1}
	}
	faults := tally{mixes: 1, faultyMixes: 1, killed: ours.killed, dropped: ours.dropped}
	if text += fmt.Sprintf("; %v", ours.err); ours.fatal != nil && ours.fatal != ours.err {
		text += fmt.Sprintf("; %v", ours.fatal)
	}
	// If the mix has a fault anyway, etcd only decides whether the refused calls count.
	isFault := ours.fatal != nil || errors.Is(ours.err, errSetup)
	if isFault && ours.refused == 0 {
		return text, faults
	}
	m.inTenant, m.slow.inOwnTenant, m.netThreads, m.cores = false, false, 0, 0
	theirs := run(ctx, groups, m, *etcd, ours.step+1)
	if theirs.err == nil {
		faults.refused = max(1, ours.refused)
		return fmt.Sprintf("%s; etcd serves it in %d MiB%s", text, theirs.peakMiB, ours.log), faults
	}
	if !isFault && !errors.Is(theirs.err, errSetup) {
		faults.faultyMixes = 0
	}
	return fmt.Sprintf("%s; etcd fails, too: %.100v", text, theirs.err), faults
}

func runAll() error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	groups, err := openGroups()
	if err != nil {
		return err
	}
	defer groups.close()
	var next atomic.Uint64
	var total tally
	var reporting sync.Mutex
	var workers sync.WaitGroup
	for range *jobs {
		workers.Go(func() {
			for number := next.Add(1); number <= *count && ctx.Err() == nil; number = next.Add(1) {
				m := generate(*seed + number - 1)
				if !m.isSelected() {
					continue
				}
				begun := time.Now()
				text, faults := judge(ctx, groups, m)
				if ctx.Err() != nil {
					return
				}
				verdict := "ok"
				if faults.faultyMixes > 0 {
					verdict = "FAULT"
				}
				reporting.Lock()
				total.add(faults)
				fmt.Printf("%s %+v\n    %.1f s, %s\n", verdict, m, time.Since(begun).Seconds(), text)
				reporting.Unlock()
			}
		})
	}
	workers.Wait()
	fmt.Printf("members killed: %d; responses dropped: %d; calls refused that etcd serves: %d\n", total.killed, total.dropped, total.refused)
	if total.faultyMixes > 0 {
		return fmt.Errorf("%d of %d mixes have faults; repeat one with -mixes 1 -seed SEED", total.faultyMixes, total.mixes)
	}
	if ctx.Err() == nil {
		fmt.Printf("%d mixes have no fault\n", total.mixes)
	}
	return ctx.Err()
}

func main() {
	flag.Parse()
	if *list {
		for number := range *count {
			if m := generate(*seed + number); m.isSelected() {
				fmt.Printf("%+v\n", m)
			}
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
}
