package bookmarks

// A consumer stores its position before it acknowledges. So it has lost events if its bookmark is lost or missing, has
// another ID, or has dropped an event after the position. The member decides the last.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"daymark/bookmarks/daymarkpb"
)

// The bookmark ID in a position that follows events of a replaced history. No bookmark has it.
const invalidID = 0

// A search for skipped puts looks past so many positions.
const positionsMax = 4096

// A watch of history that is silent for this long is asked how far it has come.
const progressPause = 100 * time.Millisecond

var (
	errMissing    = fmt.Errorf("%w: it was deleted, its lease has ended, or the cluster was restored", ErrLost)
	errReplaced   = fmt.Errorf("%w: it was replaced by another one of the same name", ErrLost)
	errOvertaken  = fmt.Errorf("%w: another program has acknowledged unhandled events", ErrLost)
	errRolledBack = fmt.Errorf("%w: the cluster has gone back to a copy of its data, which lacks events that were handled", ErrLost)
)

// checkBookmark returns the loss of a consumer with this position, if it cannot use the bookmark. That may be nil.
func checkBookmark(bookmark *daymarkpb.Bookmark, stored storedPosition) error {
	switch {
	case bookmark == nil:
		return errMissing
	case bookmark.State == daymarkpb.Bookmark_LOST:
		return fmt.Errorf("%w: %s", ErrLost, bookmark.LostReason)
	case stored.exists() && stored.bookmarkID == invalidID:
		return errRolledBack
	case stored.exists() && stored.bookmarkID != bookmark.Id:
		return errReplaced
	}
	return nil
}

// checkPosition fails if the bookmark, which was read before the position, has dropped an event that is not handled.
func (c *consumer) checkPosition(ctx context.Context, bookmark *daymarkpb.Bookmark) error {
	checked := c.position
	if isSkipped, err := c.hasSkipped(ctx, bookmark, checked); err != nil || !isSkipped {
		return err
	}
	// Another replica moves the position before it acknowledges.
	if err := c.readPosition(ctx); err != nil {
		return err
	}
	if c.position.modRevision != checked.modRevision {
		return ErrConflict
	}
	return errOvertaken
}

// hasSkipped asks the member whether the bookmark has dropped events after the position.
func (c *consumer) hasSkipped(ctx context.Context, bookmark *daymarkpb.Bookmark, stored storedPosition) (bool, error) {
	handled := stored.handled
	if stored.isListing() {
		handled = endOf(cmp.Or(stored.listRevision, stored.createRevision))
	}
	if !stored.exists() || !endOf(bookmark.Revision).isAfter(handled) {
		return false, nil
	}
	request := &daymarkpb.CheckPositionRequest{Name: c.name, Id: bookmark.Id, Revision: handled.revision, Number: handled.number}
	response, err := call(ctx, c, func(ctx context.Context) (*daymarkpb.CheckPositionResponse, error) {
		return daymarkpb.NewConsumersClient(c.client.ActiveConnection()).Check(ctx, request)
	})
	if err != nil {
		return false, streamError(err)
	}
	if response.Verdict == daymarkpb.CheckPositionResponse_UNKNOWN {
		return c.hasSkippedInHistory(ctx, bookmark, handled)
	}
	return response.Verdict == daymarkpb.CheckPositionResponse_SKIPPED, nil
}

// hasSkippedInHistory is for a bookmark whose last acknowledgement was stored by 0.6.0 or earlier. Its row does not
// name the last acknowledged event, so this reads the changes from history.
func (c *consumer) hasSkippedInHistory(ctx context.Context, bookmark *daymarkpb.Bookmark, handled eventID) (bool, error) {
	start := handled.revision
	if handled == endOf(start) {
		start++
	}
	if isRefused, err := c.refusesStart(ctx, bookmark, start); err != nil || !isRefused {
		return false, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watcher := clientv3.NewWatcher(c.client)
	defer watcher.Close()
	history := watcher.Watch(ctx, string(bookmark.Key), clientv3.WithRange(string(bookmark.RangeEnd)), clientv3.WithRev(start))
	var last eventID
	for reached := start - 1; reached < bookmark.Revision && !last.isAfter(handled); {
		select {
		case <-time.After(progressPause):
			_ = watcher.RequestProgress(ctx)
		case response, isOpen := <-history:
			switch {
			case response.CompactRevision != 0:
				return c.hasSkippedWithoutHistory(ctx, bookmark, handled)
			case !isOpen || response.Err() != nil:
				return false, cmp.Or(ctx.Err(), ErrConflict)
			case response.IsProgressNotify():
				reached = response.Header.Revision
			}
			for _, event := range response.Events {
				if reached = event.Kv.ModRevision; reached <= bookmark.Revision && !isPosition(event.Kv.Key) {
					last = last.next(reached)
				}
			}
		}
	}
	return last.isAfter(handled), nil
}

// hasSkippedWithoutHistory looks for proof in what a compaction has left. The refusal of the position's own revision is
// none, because a position that a Rust feed of 0.6.0 stored does not mark a whole revision.
func (c *consumer) hasSkippedWithoutHistory(ctx context.Context, bookmark *daymarkpb.Bookmark, handled eventID) (bool, error) {
	if !hasPositions(bookmark) {
		if isRefused, err := c.refusesStart(ctx, bookmark, handled.revision+1); err != nil || isRefused {
			return isRefused, err
		}
	}
	first, handledKeys := handled.revision, int64(handled.number)
	if handled == endOf(first) {
		first, handledKeys = first+1, 0
	}
	response, err := c.do(ctx, clientv3.OpGet(string(bookmark.Key), clientv3.WithRange(string(bookmark.RangeEnd)), clientv3.WithKeysOnly(),
		clientv3.WithMinModRev(first), clientv3.WithMaxModRev(bookmark.Revision), clientv3.WithLimit(handledKeys+positionsMax)))
	if err != nil {
		return false, err
	}
	for _, pair := range response.Get().Kvs {
		if isPosition(pair.Key) {
			continue
		}
		if handledKeys--; handledKeys < 0 || pair.ModRevision > handled.revision {
			return true, nil
		}
	}
	c.client.GetLogger().Sugar().Warnw("the member has no record of the last acknowledged event", "consumer", c.name)
	return false, nil
}

// refusesStart reports whether the member has dropped a change of the range at the start revision or later.
func (c *consumer) refusesStart(ctx context.Context, bookmark *daymarkpb.Bookmark, start int64) (bool, error) {
	s, err := call(ctx, c, func(attempt context.Context) (stream, error) { return c.openStream(ctx, attempt, bookmark.Id, start) })
	if err == nil {
		s.cancel()
	} else if !isAhead(err) {
		return false, streamError(err)
	}
	return err != nil, nil
}

// hasPositions reports whether the range of the bookmark includes positions.
func hasPositions(bookmark *daymarkpb.Bookmark) bool {
	return bytes.Equal(bookmark.RangeEnd, []byte{0}) || bytes.HasPrefix([]byte(positionsPrefix), bookmark.Key) || isPosition(bookmark.Key)
}

// commit describes a batch by the last event of the revision in which it ends. An earlier event may have left no trace
// in history.
type commit struct {
	event *clientv3.Event
	// Whether the revision needs several batches. Only then may it have created the key that it deletes.
	isSplit bool
	// The position that was stored with the batch.
	position storedPosition
}

// checkLastCommit fails if the cluster has gone back to a copy of its data while a batch was handled. The commit has
// then moved the position past events of the new history. It marks the position, so that all replicas report the loss.
func (c *consumer) checkLastCommit(ctx context.Context) error {
	if c.last == nil {
		return nil
	}
	written, err := c.findPosition(ctx, c.last.position.modRevision)
	isForeign := false
	if err == nil && written.modRevision == c.last.position.modRevision && written.encode() == c.last.position.encode() {
		isForeign, err = c.lacks(ctx, c.last)
	}
	if err != nil && !errors.Is(err, rpctypes.ErrCompacted) && !errors.Is(err, rpctypes.ErrFutureRev) {
		return err
	}
	if !isForeign {
		c.last = nil
		return nil
	}
	isMarked, err := c.ifUnchanged(ctx, c.position, clientv3.OpPut(c.positionKey, position{bookmarkID: invalidID}.encode()))
	if err != nil || !isMarked {
		return cmp.Or(err, ErrConflict)
	}
	return errRolledBack
}

// lacks reports whether the cluster has another history than the one in which the commit's event has happened.
func (c *consumer) lacks(ctx context.Context, last *commit) (bool, error) {
	event := last.event
	read := func(revision int64) ([]*mvccpb.KeyValue, error) {
		response, err := c.do(ctx, clientv3.OpGet(string(event.Kv.Key), clientv3.WithRev(revision)))
		if err != nil {
			return nil, err
		}
		return response.Get().Kvs, nil
	}
	after, err := read(event.Kv.ModRevision)
	switch {
	case errors.Is(err, rpctypes.ErrFutureRev):
		return true, nil
	case err != nil:
		return false, err
	case event.Type == mvccpb.Event_PUT:
		return len(after) == 0 || after[0].ModRevision != event.Kv.ModRevision || !bytes.Equal(after[0].Value, event.Kv.Value), nil
	case len(after) > 0 || last.isSplit:
		return len(after) > 0, nil
	}
	before, err := read(event.Kv.ModRevision - 1)
	return err == nil && len(before) == 0, err
}
