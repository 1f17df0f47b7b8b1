// Watchers that check their events. They use the plain stream, because the client library would hide a broken one.
package main

import (
	"context"
	"errors"
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// A sighting is a put of the marker, and the number of keys that the events up to it leave.
type sighting struct {
	revision int64
	keys     int
}

type watcher struct {
	kind      string
	sightings chan sighting
	// Why sightings was closed.
	end error
}

// watch starts a watcher at a revision, or now if that is 0. All keys but the marker have this value.
func watch(ctx context.Context, client *clientv3.Client, kind, value string, from int64) (*watcher, error) {
	create := &pb.WatchCreateRequest{Key: []byte(prefix), RangeEnd: []byte(marker + "~"), PrevKv: kind != "plain"}
	if kind == "other-key" {
		create = &pb.WatchCreateRequest{Key: []byte(marker)}
	}
	create.StartRevision = from
	// A follower may not know the tenant before this.
	if _, err := client.Get(ctx, marker); err != nil {
		return nil, err
	}
	stream, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, err
	}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		return nil, err
	}
	if _, err := stream.Recv(); err != nil {
		return nil, err
	}
	w := &watcher{kind: kind, sightings: make(chan sighting, 16)}
	go func() {
		if kind != "unread" {
			w.end = w.read(stream, value)
		}
		close(w.sightings)
	}()
	return w, nil
}

func (w *watcher) read(stream pb.Watch_WatchClient, value string) error {
	versions := map[string]int64{}
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.Canceled {
			return fmt.Errorf("it is cancelled at compact revision %d %s", response.CompactRevision, response.CancelReason)
		}
		for _, event := range response.Events {
			key, isDelete := string(event.Kv.Key), event.Type == clientv3.EventTypeDelete
			before := versions[key]
			if isDelete && before == 0 || !isDelete && event.Kv.Version != before+1 {
				return fmt.Errorf("%w: version %d of %s follows %d", errBroken, event.Kv.Version, key, before)
			}
			if versions[key] = before + 1; isDelete {
				delete(versions, key)
			}
			switch previous := event.PrevKv; {
			case key == marker:
				w.sightings <- sighting{event.Kv.ModRevision, len(versions)}
			case !isDelete && string(event.Kv.Value) != value,
				previous != nil && (previous.Version != before || string(previous.Value) != value):
				return fmt.Errorf("%w: an event of %s has a wrong value", errBroken, key)
			case previous == nil && before > 0 && w.kind == "prev-kv":
				return errors.New("an event lacks its previous value")
			}
		}
	}
}

// reach waits until the watcher has got the marker of revision, at which the store had so many keys.
func (w *watcher) reach(revision int64, keys int) error {
	for seen := range w.sightings {
		if seen.revision < revision {
			continue
		}
		if seen.keys != keys && w.kind != "other-key" {
			return fmt.Errorf("%w: the events leave %d keys, the store has %d", errBroken, seen.keys, keys)
		}
		return nil
	}
	if w.end != nil {
		return fmt.Errorf("watcher %s: %w", w.kind, w.end)
	}
	return nil
}
