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
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"
)

const (
	prefix = "keys/"
	// Each step ends with a put of this key, which all watchers wait for.
	marker = prefix + "~"
	// A mix that takes longer hangs.
	hangTimeout = 5 * time.Minute
)

var (
	errBroken = errors.New("broken")
	errSetup  = errors.New("the mix could not be set up")
)

type outcome struct {
	// The first failure, its step, and what the members had logged by then.
	err  error
	step int
	log  string
	// A later failure that needs no judge.
	fatal   error
	peakMiB int
}

type load struct {
	mix
	ctx     context.Context
	value   string
	clients []*clientv3.Client
	// With three members, the watchers are on this follower.
	follower *member
	watching []*watcher
	leases   []clientv3.LeaseID
	// Ends the renewal of the leases.
	abandon context.CancelFunc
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
		err := l.step(m.steps[step], step == len(m.steps)-1)
		if err = cmp.Or(death(), err); err == nil {
			continue
		}
		err = fmt.Errorf("%s: %w", m.steps[step], err)
		if result.err == nil {
			result.err, result.step = err, step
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

func (l *load) connect(to *member) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{to.url}, Logger: zap.NewNop(), Context: l.ctx})
	if err != nil {
		panic(err) // It does not connect yet, so only a wrong configuration fails.
	}
	context.AfterFunc(l.ctx, func() { _ = client.Close() })
	return client
}

func (l *load) prepare(members []*member, program string) error {
	leader := members[0]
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
			leader = one
		} else {
			l.follower = one
		}
	}
	if l.inTenant {
		create := exec.CommandContext(l.ctx, program, "tenant", "create", "blue", "--open", "--allow-unprotected",
			"--endpoints", leader.url, "--command-timeout=60s")
		if output, err := create.CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, output)
		}
		l.ctx = metadata.AppendToOutgoingContext(l.ctx, "daymark-tenant", "blue")
	}
	// Compresses to a quarter, as Kubernetes' objects do.
	value := make([]byte, l.valueBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value[:len(value)/4])
	l.value = string(value)
	for range l.connections {
		l.clients = append(l.clients, l.connect(leader))
	}
	for _, kind := range l.watchers {
		one, err := watch(l.ctx, l.connect(cmp.Or(l.follower, leader)), kind, l.value)
		if err != nil {
			return err
		}
		l.watching = append(l.watching, one)
	}
	return l.grantLeases()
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

// each makes count calls, atOnce at a time, and returns the first error.
func (l *load) each(count, atOnce int, call func(client *clientv3.Client, number int) error) error {
	var next, failed atomic.Int64
	var first error
	var callers sync.WaitGroup
	for caller := range min(count, atOnce) {
		callers.Go(func() {
			for number := int(next.Add(1)); number <= count; number = int(next.Add(1)) {
				if err := call(l.clients[caller%len(l.clients)], number-1); err != nil && failed.Add(1) == 1 {
					first = err
				}
			}
		})
	}
	callers.Wait()
	if first != nil {
		return fmt.Errorf("%d of %d calls fail: %w", failed.Load(), count, first)
	}
	return nil
}

func key(number int) string {
	return fmt.Sprintf("%s%05d", prefix, number)
}

// step makes the calls of a step, and waits for the watchers. The last one ends with a compaction, and the follower gets
// both at once.
func (l *load) step(name string, isLast bool) error {
	if isLast && l.follower != nil {
		l.follower.signal(syscall.SIGSTOP)
	}
	parts := strings.Split(name, "+")
	failures := make([]error, len(parts))
	var all sync.WaitGroup
	for number, part := range parts {
		all.Go(func() { failures[number] = l.calls(part) })
	}
	all.Wait()
	count := clientv3.OpGet(prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	end, err := l.clients[0].Txn(l.ctx).Then(clientv3.OpPut(marker, ""), count).Commit()
	if err == nil && isLast {
		_, err = l.clients[0].Compact(l.ctx, end.Header.Revision)
	}
	if l.follower != nil {
		l.follower.signal(syscall.SIGCONT)
	}
	if err != nil {
		return errors.Join(append(failures, err)...)
	}
	for _, one := range l.watching {
		failures = append(failures, one.reach(end.Header.Revision, int(end.Responses[1].GetResponseRange().Count)))
	}
	return errors.Join(failures...)
}

// check fails if a pair in the response to a write has a wrong value.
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
				return l.check(deleted.PrevKvs...)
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
	case "fill":
		return do(l.keys, min(200, 4_000_000/l.valueBytes), func(n int) clientv3.Op { return put(n) })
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
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return clientv3.OpGet(key(n)) })
	case "lists":
		page := clientv3.WithLimit(int64(12_000_000 / l.valueBytes))
		return do(8, 8, func(int) clientv3.Op { return clientv3.OpGet(prefix, clientv3.WithPrefix(), page) })
	case "deletes":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return clientv3.OpDelete(key(n)) })
	case "takes":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return clientv3.OpDelete(key(n), clientv3.WithPrevKV()) })
	case "txn-deletes":
		return do(l.keys, l.atOnce, func(n int) clientv3.Op { return guarded(n, clientv3.OpDelete(key(n))) })
	case "range-delete":
		return do(1, 1, func(int) clientv3.Op { return clientv3.OpDelete(prefix, clientv3.WithRange(marker)) })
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
