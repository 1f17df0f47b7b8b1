// The steps of a mix, through etcd's Go client.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	prefix = "keys/"
	// Each step ends with a put of this key, which all watchers wait for.
	marker = prefix + "~"
	// A mix that takes longer hangs.
	hangTimeout    = 5 * time.Minute
	ordinaryTenant = "blue"
)

var (
	errBroken = errors.New("broken")
	errSetup  = errors.New("the mix could not be set up")
	// A response has broken off, or a write was applied and has got none.
	errDropped = fmt.Errorf("%w: a response is dropped", errBroken)
)

// markDropped recognises the errors by which a gRPC client learns of a dropped response.
func markDropped(err error) error {
	for _, words := range []string{"the request was carried out", "the answer was given up", "Internal desc = unexpected EOF"} {
		if err != nil && !errors.Is(err, errDropped) && strings.Contains(err.Error(), words) {
			return fmt.Errorf("%w: %w", errDropped, err)
		}
	}
	return err
}

// inexcusable makes a failure a fault, even if etcd fails, too.
func inexcusable(err error) error {
	if err == nil || errors.Is(err, errBroken) {
		return err
	}
	return fmt.Errorf("%w: %w", errBroken, err)
}

type outcome struct {
	// The first failure, its step, and what the members had logged by then.
	err  error
	step int
	log  string
	// A later failure that needs no judge.
	fatal   error
	peakMiB int
	// The members that have ended, the dropped responses, and the calls that have failed otherwise in the step of err.
	killed, dropped, refused int
}

type load struct {
	mix
	ctx     context.Context
	value   string
	clients []*clientv3.Client
	leader  *member
	// With three members, the watchers are on this follower.
	follower *member
	watching []*watcher
	leases   []clientv3.LeaseID
	// Ends the renewal of the leases.
	abandon context.CancelFunc
	// Nil if the mix has none.
	slowClients *slowClients
	// Failed calls of all steps so far.
	dropped, refused atomic.Int64
}

// run starts a cluster of program, and takes it through the first steps of the mix.
func run(ctx context.Context, groups *groups, m mix, program string, steps int) (result outcome) {
	dir, err := os.MkdirTemp("", "mixes-")
	if err != nil {
		return outcome{err: fmt.Errorf("%w: %w", errSetup, err)}
	}
	defer os.RemoveAll(dir)
	members, err := startMembers(groups, m, program, dir)
	for _, one := range members {
		defer one.stop()
	}
	death := func() (err error) {
		for _, one := range members {
			err = cmp.Or(err, one.death())
		}
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, hangTimeout)
	peak := make(chan int)
	go func() {
		most := 0
		for ; ctx.Err() == nil && death() == nil; time.Sleep(100 * time.Millisecond) {
			for _, one := range members {
				most = max(most, one.anonymousMiB())
			}
		}
		cancel()
		peak <- most
	}()
	defer func() {
		cancel()
		result.peakMiB = <-peak
	}()
	l := &load{mix: m, ctx: ctx}
	if err == nil {
		err = l.prepare(members, program)
	}
	if err != nil {
		return outcome{err: fmt.Errorf("%w: %w", errSetup, cmp.Or(death(), err))}
	}
	// After a refusal Daymark goes on, because it has to survive the rest.
	for step := 0; step < steps && (result.err == nil || program == *daymark); step++ {
		err := l.step(step)
		if err = cmp.Or(death(), err); err == nil {
			continue
		}
		for _, one := range members {
			if one.death() != nil {
				result.killed++
			}
		}
		// The end of a member breaks off its responses, too.
		if result.killed == 0 {
			result.dropped = int(l.dropped.Load())
		}
		err = fmt.Errorf("%s: %w", m.steps[step], err)
		if result.err == nil {
			result.err, result.step = err, step
			if result.killed == 0 {
				result.refused = int(l.refused.Load())
			}
			for _, one := range members {
				result.log += one.lastLines()
			}
		}
		if errors.Is(err, errBroken) || ctx.Err() != nil {
			result.fatal = err
			break
		}
	}
	return result
}

func (l *load) connect(to *member, options ...grpc.DialOption) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{to.url}, Logger: zap.NewNop(), Context: l.ctx, DialOptions: options})
	if err != nil {
		panic(err) // It does not connect yet, so only a wrong configuration fails.
	}
	context.AfterFunc(l.ctx, func() { _ = client.Close() })
	return client
}

func (l *load) prepare(members []*member, program string) error {
	l.leader = members[0]
	for _, one := range members {
		client := l.connect(one)
		for _, err := client.Get(l.ctx, marker); err != nil && l.ctx.Err() == nil; _, err = client.Get(l.ctx, marker) {
			time.Sleep(100 * time.Millisecond)
		}
		status, err := client.Status(l.ctx, one.url)
		if err != nil {
			return err
		}
		if status.Leader == status.Header.MemberId {
			l.leader = one
		} else {
			l.follower = one
		}
	}
	if l.inTenant {
		if err := l.createTenant(program, ordinaryTenant); err != nil {
			return err
		}
		l.ctx = metadata.AppendToOutgoingContext(l.ctx, "daymark-tenant", ordinaryTenant)
	}
	l.value = newValue(l.valueBytes)
	for range l.connections {
		l.clients = append(l.clients, l.connect(l.leader))
	}
	for _, kind := range l.watchers {
		one, err := watch(l.ctx, l.connect(cmp.Or(l.follower, l.leader)), kind, l.value, 0)
		if err != nil {
			return err
		}
		l.watching = append(l.watching, one)
	}
	if !l.crowdResumes {
		crowd, err := l.startCrowd(cmp.Or(l.follower, l.leader), 0)
		if err != nil {
			return err
		}
		l.watching = append(l.watching, crowd...)
	}
	if len(l.slow.kinds) > 0 {
		var err error
		if l.slowClients, err = l.prepareSlow(program); err != nil {
			return err
		}
	}
	return l.grantLeases()
}

func (l *load) createTenant(program, name string) error {
	create := exec.CommandContext(l.ctx, program, "tenant", "create", name, "--open", "--allow-unprotected",
		"--endpoints", l.leader.url, "--command-timeout=60s")
	if output, err := create.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, output)
	}
	return nil
}

// putInBatches writes many keys in few transactions, to the tenant that ctx selects.
func (l *load) putInBatches(ctx context.Context, keys []string, value string, options ...clientv3.OpOption) error {
	batches := slices.Collect(slices.Chunk(keys, max(1, min(125, 250_000/len(value)))))
	return l.each(len(batches), 8, func(client *clientv3.Client, number int) error {
		var puts []clientv3.Op
		for _, key := range batches[number] {
			puts = append(puts, clientv3.OpPut(key, value, options...))
		}
		_, err := client.Txn(ctx).Then(puts...).Commit()
		return err
	})
}

// newValue compresses to a quarter, as Kubernetes' objects do.
func newValue(bytes int) string {
	value := make([]byte, bytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value[:bytes/4])
	return string(value)
}

// startCrowd starts its watchers at once, each on a stream of its own.
func (l *load) startCrowd(at *member, from int64) ([]*watcher, error) {
	var clients []*clientv3.Client
	for range min(l.crowd, l.connections) {
		clients = append(clients, l.connect(at))
	}
	crowd := make([]*watcher, l.crowd)
	return crowd, l.each(l.crowd, l.crowd, func(_ *clientv3.Client, n int) (err error) {
		crowd[n], err = watch(l.ctx, clients[n%len(clients)], l.crowdKind, l.value, from)
		return err
	})
}

func (l *load) grantLeases() error {
	ttl := map[string]int64{"revokes": 600, "expiry": 8}[l.steps[len(l.steps)-1]]
	if ttl == 0 {
		l.leases = []clientv3.LeaseID{clientv3.NoLease}
		return nil
	}
	var renewing context.Context
	renewing, l.abandon = context.WithCancel(l.ctx)
	l.leases = make([]clientv3.LeaseID, 20)
	if l.hasBusyFollower {
		l.leases = l.leases[:1]
	}
	return l.each(len(l.leases), len(l.leases), func(client *clientv3.Client, number int) error {
		lease, err := client.Grant(l.ctx, ttl)
		if err != nil {
			return err
		}
		l.leases[number] = lease.ID
		// The renewals share the connections of the bursts. KeepAlive would not send the tenant's header.
		go func() {
			for ; renewing.Err() == nil; time.Sleep(time.Second) {
				_, _ = client.KeepAliveOnce(renewing, lease.ID)
			}
		}()
		return nil
	})
}

// each makes count calls, atOnce at a time, and returns the first inexcusable error, or else the first error.
func (l *load) each(count, atOnce int, call func(client *clientv3.Client, number int) error) error {
	var next, failed atomic.Int64
	var first, broken error
	var once sync.Once
	var callers sync.WaitGroup
	for caller := range min(count, atOnce) {
		callers.Go(func() {
			for number := int(next.Add(1)); number <= count; number = int(next.Add(1)) {
				err := markDropped(call(l.clients[caller%len(l.clients)], number-1))
				if errors.Is(err, errDropped) {
					l.dropped.Add(1)
				} else if err != nil && !errors.Is(err, errBroken) {
					l.refused.Add(1)
				}
				if err != nil && failed.Add(1) == 1 {
					first = err
				}
				// The client library gives etcd's own errors, such as "too many requests", a type without this code.
				if errors.Is(err, errBroken) || status.Code(err) == codes.ResourceExhausted {
					once.Do(func() { broken = inexcusable(err) })
				}
			}
		})
	}
	callers.Wait()
	if first != nil {
		return fmt.Errorf("%d of %d calls fail: %w", failed.Load(), count, cmp.Or(broken, first))
	}
	return nil
}

func key(number int) string {
	return fmt.Sprintf("%s%05d", prefix, number)
}

// step makes the calls of a step, and waits for the watchers. The last one ends with a compaction, and a follower that is
// not busy gets both at once.
func (l *load) step(number int) error {
	name, isLast := l.steps[number], number == len(l.steps)-1
	if isLast && l.follower != nil && !l.hasBusyFollower {
		l.follower.signal(syscall.SIGSTOP)
	}
	finishSlow := func() error { return nil }
	if l.slowClients != nil && number == l.slow.step {
		finishSlow = l.slowClients.start()
	}
	finishUploads := func() error { return nil }
	name, hasUploads := strings.CutSuffix(name, besideUploads)
	if hasUploads {
		finishUploads = l.startUploads()
	}
	parts := strings.Split(name, "+")
	failures := make([]error, len(parts))
	var all sync.WaitGroup
	for number, part := range parts {
		all.Go(func() { failures[number] = l.calls(part) })
	}
	all.Wait()
	failures = append(failures, finishUploads(), finishSlow())
	count := clientv3.OpGet(prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	end, err := l.clients[0].Txn(l.ctx).Then(clientv3.OpPut(marker, ""), count).Commit()
	if err == nil && isLast && l.crowdResumes {
		crowd, err := l.startCrowd(l.leader, 1)
		if err == nil {
			err = l.await(crowd, end)
		}
		failures = append(failures, inexcusable(err))
	}
	if err == nil && isLast {
		_, err = l.clients[0].Compact(l.ctx, end.Header.Revision)
	}
	if l.follower != nil {
		l.follower.signal(syscall.SIGCONT)
	}
	if err != nil {
		return errors.Join(append(failures, err)...)
	}
	// Only a follower may lack history, if it catches up from a snapshot.
	if err = l.await(l.watching, end); l.follower == nil {
		err = inexcusable(err)
	}
	return errors.Join(append(failures, err)...)
}

// await waits until the watchers have reached the end of a step.
func (l *load) await(watchers []*watcher, end *clientv3.TxnResponse) error {
	return l.each(len(watchers), 1, func(_ *clientv3.Client, n int) error {
		return watchers[n].reach(end.Header.Revision, int(end.Responses[1].GetResponseRange().Count))
	})
}

// check fails if a pair in a response has a wrong value.
func (l *load) check(pairs ...*mvccpb.KeyValue) error {
	for _, pair := range pairs {
		if string(pair.Value) != l.value {
			return fmt.Errorf("%w: a response has a wrong value of %s", errBroken, pair.Key)
		}
	}
	return nil
}

func (l *load) calls(name string) error {
	do := func(count, atOnce int, op func(number int) clientv3.Op) error {
		return l.each(count, atOnce, func(client *clientv3.Client, number int) error {
			response, err := client.Do(l.ctx, op(number))
			if put := response.Put(); put != nil && put.PrevKv != nil {
				return l.check(put.PrevKv)
			}
			if deleted := response.Del(); deleted != nil {
				if name == "range-take" && len(deleted.PrevKvs) != int(deleted.Deleted) {
					return fmt.Errorf("%w: a delete of %d keys returns %d", errBroken, deleted.Deleted, len(deleted.PrevKvs))
				}
				return l.check(deleted.PrevKvs...)
			}
			if got := response.Get(); got != nil {
				return l.check(got.Kvs...)
			}
			return err
		})
	}
	put := func(number int, options ...clientv3.OpOption) clientv3.Op {
		return clientv3.OpPut(key(number), l.value, append(options, clientv3.WithLease(l.leases[number%len(l.leases)]))...)
	}
	// As Kubernetes writes.
	guarded := func(number int, op clientv3.Op) clientv3.Op {
		exists := clientv3.Compare(clientv3.ModRevision(key(number)), ">", 0)
		return clientv3.OpTxn([]clientv3.Cmp{exists}, []clientv3.Op{op}, []clientv3.Op{clientv3.OpGet(key(number))})
	}
	switch name {
	case "store":
		const batch, bytes = 125, 1600
		value := newValue(bytes)
		return do(l.storedMB*1_000_000/batch/bytes, 20, func(n int) clientv3.Op {
			puts := make([]clientv3.Op, batch)
			for at := range puts {
				puts[at] = clientv3.OpPut(fmt.Sprintf("stored/%03d/%03d", n, at), value)
			}
			return clientv3.OpTxn(nil, puts, nil)
		})
	case "fill":
		return do(l.keys, min(200, 4_000_000/l.valueBytes), func(n int) clientv3.Op { return put(n) })
	case "batches":
		keys := make([]string, l.keys)
		for number := range keys {
			keys[number] = key(number)
		}
		return l.putInBatches(l.ctx, keys, l.value, clientv3.WithLease(l.leases[0]))
	case "puts":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return put(n) })
	case "updates":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return guarded(n, put(n)) })
	case "swaps":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return put(n, clientv3.WithPrevKV()) })
	case "conflicts":
		// Small requests whose responses are large.
		return l.each(l.keys, l.atOnce, func(client *clientv3.Client, n int) error {
			never := clientv3.Compare(clientv3.ModRevision(key(n)), "=", 1)
			response, err := client.Txn(l.ctx).If(never).Then(clientv3.OpPut(key(n), "")).Else(clientv3.OpGet(key(n))).Commit()
			if err != nil {
				return err
			}
			return l.check(response.Responses[0].GetResponseRange().GetKvs()...)
		})
	case "gets":
		return inexcusable(do(l.keys, l.atOnce, func(n int) clientv3.Op { return clientv3.OpGet(key(n)) }))
	case "lists":
		return inexcusable(l.lists(copiesBytes, l.plainList))
	case "stream-lists":
		return inexcusable(l.lists(copiesBytes, l.streamList))
	case "txn-lists":
		return inexcusable(l.lists(copiesBytes, l.txnList(clientv3.OpGet(marker))))
	case "write-lists":
		return l.lists(copiesBytes, l.txnList(clientv3.OpPut("listed", "")))
	case "json-lists":
		// Go decodes JSON slowly.
		return inexcusable(l.lists(copiesBytes/4, l.jsonList))
	case "deletes":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return clientv3.OpDelete(key(n)) })
	case "takes":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return clientv3.OpDelete(key(n), clientv3.WithPrevKV()) })
	case "txn-deletes":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return guarded(n, clientv3.OpDelete(key(n))) })
	case "range-delete":
		return do(1, 1, func(int) clientv3.Op { return clientv3.OpDelete(prefix, clientv3.WithRange(marker)) })
	case "range-take":
		return do(1, 1, func(int) clientv3.Op {
			return clientv3.OpDelete(prefix, clientv3.WithRange(marker), clientv3.WithPrevKV())
		})
	case "revokes":
		return l.each(len(l.leases), l.atOnce, func(client *clientv3.Client, number int) error {
			_, err := client.Revoke(l.ctx, l.leases[number])
			return err
		})
	case "expiry":
		for l.abandon(); ; time.Sleep(100 * time.Millisecond) {
			if left, err := l.clients[0].Leases(l.ctx); err != nil || len(left.Leases) == 0 {
				return err
			}
		}
	}
	panic("there is no step " + name)
}
