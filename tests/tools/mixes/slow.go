// Slow clients, which are under way during one step: they read slowly, read nothing, or upload slowly. Afterwards they
// continue at full speed, and check what they get.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

const (
	slowTenant = "slow"
	// The range that slow clients read. No step changes it.
	slowPrefix = "slow/listed/"
	// The calls of all connections that read nothing, and the size of a response to one.
	unreadCalls, unreadBytes = 80, 1_200_000
	// So much is read or uploaded to its end. Further slow readers and uploaders leave when the step ends.
	finishedReadBytes, finishedUploadBytes = 60_000_000, 24_000_000
	// Slow clients speed up after this time, even if the step is still running.
	slowTimeMax = 10 * time.Second
	// A member may stop taking the requests of a tenant that has too much unread. So clients that read nothing resume
	// after this time if the ordinary clients are in their tenant.
	sharedPause = 2 * time.Second
)

// A slowPlan is the part of a mix that describes its slow clients. Without kinds, there are none.
type slowPlan struct {
	kinds []string
	// The number of the step beside which they run.
	step int
	// The connections of readers and uploaders, and those of clients that read nothing.
	connections, unreadConnections int
	keys, keyBytes, valueBytes     int
	inOwnTenant, isHeldByTCP       bool
}

func generateSlow(random *rand.Rand, steps int) slowPlan {
	plan := slowPlan{
		step:              random.IntN(steps),
		connections:       pick(random, 24, 60, 200, 500),
		unreadConnections: pick(random, 1, 1, 8),
		inOwnTenant:       random.IntN(2) == 0,
		isHeldByTCP:       random.IntN(3) == 0,
	}
	shape := pick(random, [3]int{5000, 200, 10}, [3]int{5000, 200, 10}, [3]int{2500, 0, 2000}, [3]int{100, 0, 50_000}, [3]int{5, 0, 1_000_000})
	plan.keys, plan.keyBytes, plan.valueBytes = shape[0], shape[1], shape[2]
	plan.kinds = []string{pick(random, "lists", "sorted-lists", "watches", "json-lists", "unread-lists", "unread-txns",
		"unread-txns", "unread-deletes", "grpc-uploads", "json-uploads", "chunked-uploads")}
	return plan
}

func isUnread(kind string) bool {
	return strings.HasPrefix(kind, "unread-")
}

// pairBytes is about the size of a pair in a response.
func (p slowPlan) pairBytes() int {
	return 30 + p.keyBytes + p.valueBytes
}

// deletes returns the number of unread deletes, and the keys of each. They remove up to 32 MB.
func (p slowPlan) deletes() (calls, keys int) {
	keys = max(1, min(250, 400_000/p.pairBytes()))
	return min(unreadCalls, 32_000_000/keys/p.pairBytes()), keys
}

func deletedPrefix(call int) string {
	return fmt.Sprintf("slow/deleted/%03d/", call)
}

// slowClients are those of one mix.
type slowClients struct {
	slowPlan
	load   *load
	at     *member
	tenant string
	value  string
	// An ordinary client of their tenant, and the context that selects the tenant.
	client *clientv3.Client
	ctx    context.Context
	fast   chan struct{}
}

// prepareSlow writes the keys that the slow clients need.
func (l *load) prepareSlow(program string) (*slowClients, error) {
	s := &slowClients{slowPlan: l.slow, load: l, at: l.leader, ctx: l.ctx, fast: make(chan struct{})}
	s.value, s.client = newValue(s.valueBytes), l.connect(l.leader)
	if l.hasBusyFollower {
		s.at = l.follower
	}
	if s.inOwnTenant {
		if err := l.createTenant(program, slowTenant); err != nil {
			return nil, err
		}
		s.tenant, s.ctx = slowTenant, metadata.NewOutgoingContext(l.ctx, metadata.Pairs("daymark-tenant", slowTenant))
	} else if l.inTenant {
		s.tenant = ordinaryTenant
	}
	var keys []string
	add := func(prefix string, count int) {
		for number := range count {
			keys = append(keys, fmt.Sprintf("%s%05d%s", prefix, number, strings.Repeat("k", s.keyBytes)))
		}
	}
	if slices.Contains(s.kinds, "unread-deletes") {
		calls, count := s.deletes()
		for call := range calls {
			add(deletedPrefix(call), count)
		}
	} else if !strings.HasSuffix(s.kinds[0], "-uploads") {
		add(slowPrefix, s.keys)
	}
	if err := l.putInBatches(s.ctx, keys, s.value); err != nil {
		return nil, err
	}
	// A follower may not know the tenant before this.
	_, err := l.connect(s.at).Get(s.ctx, marker)
	return s, err
}

// start begins the calls, and checks that an ordinary client is served beside them. The function that it returns lets
// them finish.
func (s *slowClients) start() func() error {
	staying, end := context.WithCancel(s.ctx)
	leaving, leave := context.WithCancel(staying)
	speedUp := sync.OnceFunc(func() {
		leave()
		close(s.fast)
	})
	slowTime, deadline := slowTimeMax, ordinaryDeadline
	if !s.inOwnTenant && slices.ContainsFunc(s.kinds, isUnread) {
		slowTime, deadline = sharedPause, 6*ordinaryDeadline
	}
	timer := time.AfterFunc(slowTime, speedUp)
	failures := make([]error, len(s.kinds))
	var all sync.WaitGroup
	for number, kind := range s.kinds {
		all.Go(func() {
			if err := s.run(kind, staying, leaving); err != nil {
				failures[number] = fmt.Errorf("slow %s: %w", kind, err)
			}
		})
	}
	ordinary := s.load.ordinaryCalls(s.at, deadline)
	return func() error {
		// A follower has to apply the step while it is still busy.
		_, err := s.load.connect(s.at).Get(s.load.ctx, marker)
		timer.Stop()
		speedUp()
		all.Wait()
		end()
		return errors.Join(append(failures, ordinary, err)...)
	}
}

// run makes all calls of one kind. Those that are not to finish get the context leaving.
func (s *slowClients) run(kind string, staying, leaving context.Context) error {
	template := pacedClient{url: s.at.url, tenant: s.tenant}
	template.isJSON = kind == "json-lists" || kind == "json-uploads" || kind == "chunked-uploads"
	template.isHeldByTCP, template.isChunked = s.isHeldByTCP || template.isJSON, kind == "chunked-uploads"
	if isUnread(kind) {
		template.reading = pace{fast: s.fast}
		return s.pipeline(staying, kind, template)
	}
	finishing := finishedReadBytes / s.keys / s.pairBytes()
	var upload []byte
	if strings.HasSuffix(kind, "-uploads") {
		template.sending, template.isHeldByTCP = pace{70_000, 2000, s.fast}, false
		value := newValue(max(200_000, min(1_000_000, 500*s.valueBytes)))
		upload = template.encode(&pb.PutRequest{Key: []byte("slow/uploaded"), Value: []byte(value)})
		finishing = finishedUploadBytes / len(upload)
	} else if template.reading = (pace{4000, 16_000, s.fast}); template.isJSON {
		// Go decodes JSON slowly.
		finishing /= 4
	}
	return s.load.each(s.connections, s.connections, func(_ *clientv3.Client, number int) (err error) {
		ctx := staying
		if number >= finishing {
			ctx = leaving
		}
		switch client := template.open(ctx); {
		case upload != nil && client.isJSON:
			err = client.call(ctx, "/v3/kv/put", upload, &pb.PutResponse{})
		case upload != nil:
			err = client.call(ctx, "/etcdserverpb.KV/Put", upload, &pb.PutResponse{})
		case kind == "watches":
			err = s.catchUp(ctx, client)
		default:
			err = s.list(ctx, client, kind == "sorted-lists", s.keys)
		}
		if ctx.Err() != nil && s.ctx.Err() == nil {
			return nil
		}
		return err
	})
}

// pipeline makes many calls on a few connections, without waiting for their responses.
func (s *slowClients) pipeline(ctx context.Context, kind string, template pacedClient) error {
	clients := make([]*pacedClient, s.unreadConnections)
	for number := range clients {
		clients[number] = template.open(ctx)
	}
	calls, pairs := unreadCalls, max(1, min(s.keys, unreadBytes/s.pairBytes()))
	switch {
	case kind == "unread-deletes":
		calls, pairs = s.deletes()
	case kind == "unread-lists" && len(clients) > 1:
		// Short responses, which a member does not read piece by piece.
		calls, pairs = unreadCalls*len(clients), max(1, pairs/32)
	}
	return s.load.each(calls, calls, func(_ *clientv3.Client, number int) error {
		switch client := clients[number%len(clients)]; kind {
		case "unread-lists":
			return s.list(ctx, client, false, pairs)
		case "unread-txns":
			return s.writeAndList(ctx, client, number, pairs)
		default:
			return s.take(ctx, client, number, pairs)
		}
	})
}

func rangeOf(prefix string, limit int) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)), Limit: int64(limit)}
}

func (s *slowClients) list(ctx context.Context, client *pacedClient, isSorted bool, pairs int) error {
	request, response, path := rangeOf(slowPrefix, pairs%s.keys), &pb.RangeResponse{}, "/etcdserverpb.KV/Range"
	if isSorted {
		request.SortTarget, request.SortOrder = pb.RangeRequest_MOD, pb.RangeRequest_DESCEND
	}
	if client.isJSON {
		path = "/v3/kv/range"
	}
	if err := client.call(ctx, path, client.encode(request), response); err != nil {
		return err
	}
	newestFirst := func(a, b *mvccpb.KeyValue) int { return cmp.Compare(b.ModRevision, a.ModRevision) }
	if isSorted && !slices.IsSortedFunc(response.Kvs, newestFirst) {
		return fmt.Errorf("%w: a sorted list is out of order", errBroken)
	}
	return checkPairs(response.Kvs, pairs, s.value)
}

func (s *slowClients) catchUp(ctx context.Context, client *pacedClient) error {
	body := client.encode(watchFrom(slowPrefix, 1))
	var pairs []*mvccpb.KeyValue
	response := &pb.WatchResponse{}
	err := client.stream(ctx, "/etcdserverpb.Watch/Watch", body, response, func() bool {
		for _, event := range response.Events {
			pairs = append(pairs, event.Kv)
		}
		return len(pairs) < s.keys && !response.Canceled
	})
	if response.Canceled {
		return fmt.Errorf("a watcher is cancelled: %s", response.CancelReason)
	}
	return cmp.Or(err, checkPairs(pairs, s.keys, s.value))
}

func (s *slowClients) writeAndList(ctx context.Context, client *pacedClient, number, pairs int) error {
	written, response := fmt.Sprintf("slow/written/%03d", number), &pb.TxnResponse{}
	body := client.encode(&pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(written)}}},
		{Request: &pb.RequestOp_RequestRange{RequestRange: rangeOf(slowPrefix, pairs)}},
	}})
	if err := client.call(ctx, "/etcdserverpb.KV/Txn", body, response); err != nil {
		return s.failedWrite(err, written, 1)
	}
	if len(response.Responses) != 2 {
		return fmt.Errorf("%w: a transaction of 2 operations has %d responses", errBroken, len(response.Responses))
	}
	return checkPairs(response.Responses[1].GetResponseRange().GetKvs(), pairs, s.value)
}

func (s *slowClients) take(ctx context.Context, client *pacedClient, number, pairs int) error {
	keys, response := rangeOf(deletedPrefix(number), 0), &pb.DeleteRangeResponse{}
	body := client.encode(&pb.DeleteRangeRequest{Key: keys.Key, RangeEnd: keys.RangeEnd, PrevKv: true})
	if err := client.call(ctx, "/etcdserverpb.KV/DeleteRange", body, response); err != nil {
		return s.failedWrite(err, deletedPrefix(number), 0)
	}
	return checkPairs(response.PrevKvs, pairs, s.value)
}

// failedWrite tells a dropped response from a refusal. The write was applied if it has left so many keys with the prefix.
func (s *slowClients) failedWrite(failure error, prefix string, keysIfApplied int64) error {
	left, err := s.client.Get(s.ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && left.Count == keysIfApplied && !errors.Is(failure, errDropped) {
		return fmt.Errorf("%w, of a write that was applied: %w", errDropped, failure)
	}
	return failure
}

// checkPairs fails unless there are count different keys, all with this value.
func checkPairs(pairs []*mvccpb.KeyValue, count int, value string) error {
	keys := make(map[string]bool, count)
	for _, pair := range pairs {
		if keys[string(pair.Key)] = true; string(pair.Value) != value {
			return fmt.Errorf("%w: a response has a wrong value of %s", errBroken, pair.Key)
		}
	}
	if len(pairs) != count || len(keys) != count {
		return fmt.Errorf("%w: a response has %d pairs of %d keys instead of %d", errBroken, len(pairs), len(keys), count)
	}
	return nil
}
