package bookmarks

import (
	"context"
	"errors"
	"sync"
	"weak"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"

	"daymark/bookmarks/daymarkpb"
)

// The identities of the consumers whose last Consume has returned ErrLost.
var reportedLosses sync.Map

type identity struct {
	client weak.Pointer[clientv3.Client]
	name   string
}

func (c *consumer) identity() identity {
	return identity{weak.Make(c.client), c.name}
}

// Recover lets a consumer that has lost events begin again: its next [Consume] begins with the existing keys. Any number
// of replicas may call it at once, and it does nothing to a consumer that can continue. A bookmark that still exists
// keeps its options.
//
// Of all these calls, one executes ops, in the transaction that deletes the lost position. Use them to delete what the
// consumer has derived from its events. They are not executed if there is no position.
func Recover(ctx context.Context, client *clientv3.Client, name string, ops ...clientv3.Op) error {
	// It deletes no bookmark, because that could be the new one of another replica.
	c := newConsumer(client, name)
	for {
		found, err := c.findLoss(ctx)
		if found == nil {
			return err
		}
		if lost := found.bookmark; lost.GetState() == daymarkpb.Bookmark_LOST {
			// This replaces the bookmark only if it is still lost.
			create := &daymarkpb.CreateRequest{
				Name: name, Key: lost.Key, RangeEnd: lost.RangeEnd, PrevKv: lost.PrevKv, Lease: lost.Lease, MaxLag: lost.MaxLag,
			}
			_, err = call(ctx, c, func(ctx context.Context) (*daymarkpb.CreateResponse, error) { return c.bookmarks.Create(ctx, create) })
		}
		if err == nil && found.position.exists() {
			_, err = c.ifUnchanged(ctx, found.position, append([]clientv3.Op{clientv3.OpDelete(c.positionKey)}, ops...)...)
		}
		if err != nil {
			return err
		}
	}
}

// Delete removes a consumer's bookmark and position, if they exist. Its next [Consume] begins with the existing keys.
// The bookmark's options are deleted with it.
//
// The first call after Consume has returned [ErrLost] with this client does nothing if another replica has recovered.
func Delete(ctx context.Context, client *clientv3.Client, name string) error {
	c := newConsumer(client, name)
	if _, isRecovery := reportedLosses.Load(c.identity()); !isRecovery {
		// The bookmark goes first, so that a half-deleted consumer still reports ErrLost.
		err := c.deleteBookmark(ctx)
		if err == nil {
			_, err = c.do(ctx, clientv3.OpDelete(c.positionKey))
		}
		return err
	}
	found, err := c.findLoss(ctx)
	if found != nil && found.bookmark != nil {
		err = c.deleteBookmark(ctx)
	}
	if found != nil && err == nil {
		_, err = c.ifUnchanged(ctx, found.position, clientv3.OpDelete(c.positionKey))
	}
	if err == nil {
		reportedLosses.Delete(c.identity())
	}
	return err
}

func (c *consumer) deleteBookmark(ctx context.Context) error {
	_, err := call(ctx, c, func(ctx context.Context) (*daymarkpb.DeleteResponse, error) {
		return c.bookmarks.Delete(ctx, &daymarkpb.DeleteRequest{Name: c.name})
	})
	if code(err) == codes.NotFound {
		return nil
	}
	return err
}

// loss is a bookmark and a position with which a consumer cannot continue. One of them may be missing.
type loss struct {
	bookmark *daymarkpb.Bookmark
	position storedPosition
}

// findLoss returns nil if the consumer can continue, or can begin as a new one.
func (c *consumer) findLoss(ctx context.Context) (*loss, error) {
	if c.name == "" {
		return nil, errors.New("a consumer needs a name")
	}
	for {
		found, err := c.findLossOnce(ctx)
		if !errors.Is(err, ErrConflict) && !isTransient(err) {
			return found, err
		}
		if err := c.pause(ctx, err); err != nil {
			return nil, err
		}
	}
}

func (c *consumer) findLossOnce(ctx context.Context) (*loss, error) {
	stored, err := c.findPosition(ctx, 0)
	if err != nil {
		return nil, err
	}
	bookmark, err := c.findBookmark(ctx, false)
	if err != nil || bookmark == nil && !stored.exists() {
		return nil, err
	}
	if checkBookmark(bookmark, stored) == nil {
		if isSkipped, err := c.hasSkipped(ctx, bookmark, stored); err != nil || !isSkipped {
			return nil, err
		}
	}
	now, err := c.findPosition(ctx, 0)
	if err != nil {
		return nil, err
	}
	// Another replica has moved or recovered meanwhile.
	if now.modRevision != stored.modRevision {
		return nil, ErrConflict
	}
	return &loss{bookmark, stored}, nil
}
