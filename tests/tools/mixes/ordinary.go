// The calls of an ordinary client beside slow ones. Unlike those of a step, they have a short deadline.
package main

import (
	"cmp"
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// That of etcdctl.
	ordinaryDeadline = 5 * time.Second
	ordinaryPrefix   = "ordinary/"
	// Together they have 100 KB.
	ordinaryKeys, ordinaryValueBytes = 64, 1600
)

// ordinaryCalls makes each kind of call three times, while the slow clients pile up. The step has not begun, so only
// they can delay these calls.
func (l *load) ordinaryCalls(at *member, deadline time.Duration) error {
	client := l.connect(at)
	for range 3 {
		time.Sleep(400 * time.Millisecond)
		if err := l.each(1, 1, func(*clientv3.Client, int) error { return l.ordinaryRound(client, deadline) }); err != nil {
			return inexcusable(err)
		}
	}
	return nil
}

// ordinaryRound avoids the client library, which would retry a failed read.
func (l *load) ordinaryRound(client *clientv3.Client, deadline time.Duration) error {
	kv, value := pb.NewKVClient(client.ActiveConnection()), newValue(ordinaryValueBytes)
	keys := rangeOf(ordinaryPrefix, 0)
	var revision int64
	list := func(target pb.RangeRequest_SortTarget) func(context.Context) error {
		return func(ctx context.Context) error {
			listed, err := kv.Range(ctx, &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.RangeEnd, SortTarget: target})
			return cmp.Or(err, checkPairs(listed.GetKvs(), ordinaryKeys, value))
		}
	}
	calls := []struct {
		name string
		make func(context.Context) error
	}{
		{"put", func(ctx context.Context) error {
			_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("ordinary"), Value: []byte(newValue(100_000))})
			return err
		}},
		{"transaction", func(ctx context.Context) error {
			request := &pb.TxnRequest{}
			for number := range ordinaryKeys {
				put := &pb.PutRequest{Key: fmt.Appendf(nil, "%s%02d", ordinaryPrefix, number), Value: []byte(value)}
				request.Success = append(request.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
			}
			response, err := kv.Txn(ctx, request)
			revision = response.GetHeader().GetRevision()
			return err
		}},
		{"list", list(pb.RangeRequest_KEY)},
		{"sorted list", list(pb.RangeRequest_MOD)},
		{"watcher", func(ctx context.Context) error {
			pairs, err := firstEvents(ctx, client, watchFrom(ordinaryPrefix, revision))
			return cmp.Or(err, checkPairs(pairs, ordinaryKeys, value))
		}},
		{"delete", func(ctx context.Context) error {
			deleted, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: keys.Key, RangeEnd: keys.RangeEnd, PrevKv: true})
			return cmp.Or(err, checkPairs(deleted.GetPrevKvs(), ordinaryKeys, value))
		}},
	}
	for _, call := range calls {
		ctx, cancel := context.WithTimeout(l.ctx, deadline)
		err := call.make(ctx)
		if cancel(); err != nil {
			return fmt.Errorf("an ordinary client's %s: %w", call.name, err)
		}
	}
	return nil
}

func watchFrom(prefix string, revision int64) *pb.WatchRequest {
	keys := rangeOf(prefix, 0)
	create := &pb.WatchCreateRequest{Key: keys.Key, RangeEnd: keys.RangeEnd, StartRevision: revision}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

// firstEvents returns the pairs of a new watcher's first response that has any.
func firstEvents(ctx context.Context, client *clientv3.Client, create *pb.WatchRequest) (pairs []*mvccpb.KeyValue, err error) {
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx)
	if err == nil {
		err = stream.Send(create)
	}
	for err == nil && len(pairs) == 0 {
		var response *pb.WatchResponse
		response, err = stream.Recv()
		for _, event := range response.GetEvents() {
			pairs = append(pairs, event.Kv)
		}
	}
	return pairs, err
}
