// Package bookmarks consumes the changes of a key prefix in Daymark, without missing any across restarts and
// compactions. It uses the connection, the credentials and the types of etcd's clientv3.
//
// A consumer has a bookmark, for which the cluster retains unhandled events, and a position in the key ".feed/NAME".
// Both are those of a feed in Daymark's Rust client, so either can continue the other's work.
package bookmarks

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sort"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"daymark/bookmarks/daymarkpb"
)

const (
	// Three writes for each event still fit into the default limit of 128 operations in a transaction.
	batchEventsMax = 32
	pageKeysMax    = 256
	// Copies of a batch's keys and values fit into one request several times.
	batchBytesMax = 256 << 10
)

// ErrLost means that events are missing: the bookmark exceeded its maximum lag or was deleted, another program has
// acknowledged them, or the cluster was restored from a backup. Call [Recover] to begin again.
var ErrLost = errors.New("the bookmark is lost")

// A Handler processes a batch. Calls never overlap.
type Handler func(ctx context.Context, batch *Batch) error

// Consume passes the existing keys with the prefix to handle, and then every change, in order. A later call with the
// same name continues after the last batch that was handled. An existing bookmark keeps its options.
//
// A batch counts as handled once handle has committed it or returned nil. So the writes in [Batch.Commit] happen exactly
// once, and all other effects at least once.
//
// Consume waits out outages and a full quota, and logs them with the client's logger. It also continues at the stored
// position if handle returns [ErrConflict], a timeout or a transient gRPC error, and with smaller batches if a request
// is too large. It returns any other error of handle, the error of ctx, [ErrLost], or the error with which the cluster
// refuses it.
//
// The user must be allowed to read the prefix, and to read and write ".feed/NAME". Keys are absolute, even if the
// client's KV has a namespace.
func Consume(ctx context.Context, client *clientv3.Client, name, prefix string, handle Handler) error {
	if name == "" {
		return errors.New("a consumer needs a name")
	}
	c := newConsumer(client, name)
	keys := clientv3.OpGet(prefix, clientv3.WithPrefix())
	c.key = keys.KeyBytes()
	c.rangeEnd = keys.RangeBytes()
	c.handle = handle
	reportedLosses.Delete(c.identity())
	for {
		err := c.resume(clientv3.WithRequireLeader(ctx))
		if errors.Is(err, ErrConflict) || isTransient(err) {
			err = c.pause(ctx, err)
		}
		if errors.Is(err, ErrLost) {
			reportedLosses.Store(c.identity(), nil)
			return fmt.Errorf("consumer %q: %w; to begin again, call bookmarks.Recover or run `daymark bookmark recover`", name, err)
		}
		if err != nil {
			c.acknowledgePosition(ctx)
			return fmt.Errorf("consumer %q: %w", name, err)
		}
	}
}

type consumer struct {
	client        *clientv3.Client
	kv            clientv3.KV
	bookmarks     daymarkpb.BookmarksClient
	name          string
	positionKey   string
	key, rangeEnd []byte
	handle        Handler

	// What positionKey held when it was last read or written. Its bookmark ID and its create revision are 0 before
	// the first read, and never change afterwards.
	position storedPosition
	// The last batch that was committed since the stream was opened.
	last *commit
	// The most events in a batch. It is halved when a handler's request is too large.
	eventsMax int
	// How long a watch may be silent. It doubles with each timeout, because a fragment is slow on a narrow link.
	silenceMax time.Duration
}

func newConsumer(client *clientv3.Client, name string) *consumer {
	return &consumer{
		client:      client,
		kv:          clientv3.NewKV(client),
		bookmarks:   daymarkpb.NewBookmarksClient(client.ActiveConnection()),
		name:        name,
		positionKey: positionsPrefix + name,
		silenceMax:  timeoutMin,
		eventsMax:   batchEventsMax,
	}
}

// resume consumes from the stored position until something fails.
func (c *consumer) resume(ctx context.Context) error {
	bookmark, err := c.open(ctx)
	if err != nil {
		return err
	}
	if err := c.checkPosition(ctx, bookmark); err != nil {
		return err
	}
	if err := c.checkLastCommit(ctx); err != nil {
		return err
	}
	if err := c.list(ctx, cmp.Or(c.position.listRevision, bookmark.Revision)); err != nil {
		return err
	}
	return c.watch(ctx, bookmark.Revision)
}

// open returns the bookmark and then reads the position. It creates them only for a new consumer, so that no loss is
// hidden.
func (c *consumer) open(ctx context.Context) (*daymarkpb.Bookmark, error) {
	stored, err := c.findPosition(ctx, 0)
	if err != nil {
		return nil, err
	}
	isNew := !c.position.exists() && !stored.exists()
	bookmark, err := c.findBookmark(ctx, isNew)
	if err != nil {
		return nil, err
	}
	if bookmark != nil && (!bytes.Equal(bookmark.Key, c.key) || !bytes.Equal(bookmark.RangeEnd, c.rangeEnd)) {
		return nil, fmt.Errorf("the bookmark exists with another range, from %q to %q", bookmark.Key, bookmark.RangeEnd)
	}
	if err := checkBookmark(bookmark, stored); err != nil {
		return nil, err
	}
	if isNew {
		// This succeeds only while the key is missing.
		first := c.newBatch(nil, position{bookmarkID: bookmark.Id})
		if err := first.Commit(ctx); err != nil && !errors.Is(err, ErrConflict) {
			return nil, err
		}
	} else if !c.position.exists() {
		c.position = stored
	}
	if err := c.readPosition(ctx); err != nil {
		return nil, err
	}
	return bookmark, checkBookmark(bookmark, c.position)
}

// findBookmark returns the bookmark, or nil if there is none. It creates a missing one if mayCreate is set.
func (c *consumer) findBookmark(ctx context.Context, mayCreate bool) (*daymarkpb.Bookmark, error) {
	bookmark, err := call(ctx, c, func(ctx context.Context) (*daymarkpb.Bookmark, error) {
		return c.findBookmarkOnce(ctx, mayCreate)
	})
	switch {
	case code(err) == codes.NotFound:
		return nil, nil
	case code(err) == codes.Unimplemented:
		return nil, fmt.Errorf("the server does not support bookmarks, which need Daymark: %w", err)
	case err != nil:
		return nil, fmt.Errorf("opening the bookmark: %w", err)
	}
	return bookmark, nil
}

func (c *consumer) findBookmarkOnce(ctx context.Context, mayCreate bool) (*daymarkpb.Bookmark, error) {
	request := &daymarkpb.ListRequest{Name: c.name}
	if mayCreate {
		// Asking for a missing name would make clientv3 log a failure at every first start.
		request.Name = ""
	}
	found, err := c.bookmarks.List(ctx, request, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, err
	}
	for _, bookmark := range found.Bookmarks {
		if bookmark.Name == c.name {
			return bookmark, nil
		}
	}
	created, err := c.bookmarks.Create(ctx, &daymarkpb.CreateRequest{Name: c.name, Key: c.key, RangeEnd: c.rangeEnd})
	return created.GetBookmark(), err
}

// list delivers the keys as they were at revision, after which the bookmark holds all events.
//
// Starting again after a compaction would repeat keys, and a slow handler would never finish. So the list continues
// in the current state instead, without the keys that have changed since: their events follow.
func (c *consumer) list(ctx context.Context, revision int64) error {
	readAt := revision
	pageKeys := int64(pageKeysMax)
	for c.position.isListing() {
		from := max(string(c.key), string(c.position.nextKey))
		response, err := c.do(ctx, clientv3.OpGet(from,
			clientv3.WithRange(string(c.rangeEnd)), clientv3.WithRev(readAt), clientv3.WithLimit(pageKeys)))
		switch {
		case errors.Is(err, rpctypes.ErrCompacted):
			readAt = 0
			continue
		case errors.Is(err, rpctypes.ErrFutureRev):
			// The cluster was restored. The next attempt finds out what is left.
			return ErrConflict
		case code(err) == codes.ResourceExhausted && pageKeys > 1:
			pageKeys /= 2
			continue
		case err != nil:
			return fmt.Errorf("listing %q: %w", c.key, err)
		}
		if err := c.deliverPage(ctx, response.Get(), revision); err != nil {
			return err
		}
	}
	return nil
}

func (c *consumer) deliverPage(ctx context.Context, page *clientv3.GetResponse, revision int64) error {
	var events []*clientv3.Event
	end := position{bookmarkID: c.position.bookmarkID, listRevision: revision}
	for _, pair := range page.Kvs {
		event := &clientv3.Event{Type: mvccpb.Event_PUT, Kv: pair}
		if !c.fits(events, event) {
			if err := c.deliver(ctx, events, end); err != nil {
				return err
			}
			events = nil
		}
		if pair.ModRevision <= revision && !isPosition(pair.Key) {
			events = append(events, event)
		}
		end.nextKey = append(bytes.Clone(pair.Key), 0)
	}
	if !page.More {
		end = position{bookmarkID: c.position.bookmarkID, handled: endOf(revision)}
	}
	return c.deliver(ctx, events, end)
}

// deliverRevisions delivers the events that come after the position. They must be whole revisions, so that every stream
// numbers them alike.
func (c *consumer) deliverRevisions(ctx context.Context, received []*clientv3.Event) error {
	var events []*clientv3.Event
	keys := map[string]bool{}
	end := position{bookmarkID: c.position.bookmarkID}
	deliver := func() error {
		revision := end.handled.revision
		isSplit := c.position.handled.revision == revision || end.handled != endOf(revision)
		if err := c.deliver(ctx, events, end); err != nil {
			return err
		}
		next := sort.Search(len(received), func(i int) bool { return received[i].Kv.ModRevision > revision })
		c.last = &commit{event: received[next-1], isSplit: isSplit, position: c.position}
		return nil
	}
	for _, event := range received {
		if isPosition(event.Kv.Key) {
			continue
		}
		if !c.fits(events, event) || keys[string(event.Kv.Key)] {
			if event.Kv.ModRevision > end.handled.revision {
				end.handled = endOf(end.handled.revision)
			}
			if err := deliver(); err != nil {
				return err
			}
			events = nil
			clear(keys)
		}
		end.handled = end.handled.next(event.Kv.ModRevision)
		if end.handled.isAfter(c.position.handled) {
			events = append(events, event)
			keys[string(event.Kv.Key)] = true
		}
	}
	if len(events) == 0 {
		return nil
	}
	end.handled = endOf(end.handled.revision)
	return deliver()
}

// fits reports whether a batch with these events has room for the next one.
func (c *consumer) fits(events []*clientv3.Event, next *clientv3.Event) bool {
	size := eventBytes(next)
	for _, event := range events {
		size += eventBytes(event)
	}
	return len(events) == 0 || len(events) < c.eventsMax && size <= batchBytesMax
}

func eventBytes(event *clientv3.Event) int {
	return len(event.Kv.Key) + len(event.Kv.Value) + len(event.PrevKv.GetValue())
}

// deliver calls the handler, and succeeds only if the stored position is end afterwards.
func (c *consumer) deliver(ctx context.Context, events []*clientv3.Event, end position) error {
	batch := c.newBatch(events, end)
	if len(events) > 0 {
		err := c.handle(ctx, batch)
		if isTooLarge(err) && len(events) > 1 {
			c.eventsMax = len(events) / 2
			return status.Errorf(codes.Unavailable, "reducing batches to %d events: %v", c.eventsMax, err)
		}
		if err != nil {
			return err
		}
	}
	if !batch.isTaken {
		if err := batch.Commit(ctx); err != nil {
			return err
		}
	}
	if batch.committedAt != 0 {
		c.position.position = end
		c.position.modRevision = batch.committedAt
	} else if err := c.readPosition(ctx); err != nil {
		return err
	}
	if c.position.encode() != end.encode() {
		return ErrConflict
	}
	return nil
}
