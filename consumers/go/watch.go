package bookmarks

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"daymark/bookmarks/daymarkpb"
)

// An idle range gets a response at this interval, which distinguishes it from a hung member.
const progressInterval = 2 * time.Second

// How long Consume waits for its last acknowledgement.
const exitTimeout = 2 * time.Second

// stream is one watch of the bookmark.
type stream struct {
	daymarkpb.Bookmarks_WatchClient
	cancel context.CancelFunc
}

// watch delivers and acknowledges the events of one stream, until something fails.
// The bookmark was at the revision acknowledged before the position was read.
func (c *consumer) watch(ctx context.Context, acknowledged int64) error {
	handled := c.position.handled
	if acknowledged >= handled.revision && handled != endOf(handled.revision) {
		if err := c.checkUnchanged(ctx, handled.revision-1, handled.revision, int64(handled.number)); err != nil {
			return err
		}
	}
	// The member refuses this start if it would skip an event.
	after := min(acknowledged, handled.revision)
	if after < acknowledged && c.watchesPositions() {
		if err := c.checkUnchanged(ctx, after, acknowledged, 0); err != nil {
			return err
		}
		after = acknowledged
	}
	s, err := call(ctx, c, func(attempt context.Context) (stream, error) { return c.openStream(ctx, attempt, after+1) })
	if after < acknowledged && code(err) == codes.OutOfRange && strings.Contains(err.Error(), "has advanced beyond") {
		// A second instance moves the position before it acknowledges.
		if err := c.readPosition(ctx); err != nil {
			return err
		}
		if c.position.handled == handled {
			return errOvertaken
		}
	}
	if err != nil {
		return streamError(err)
	}
	defer s.cancel()
	// A position that was read before the stream opened may belong to a history that has been replaced since.
	if err := c.readPosition(ctx); err != nil {
		return err
	}
	if handled.isAfter(c.position.handled) {
		return ErrConflict
	}
	var events []*clientv3.Event
	for {
		response, err := c.receive(s)
		if err != nil {
			return streamError(err)
		}
		events = append(events, response.Events...)
		if response.Fragment {
			continue
		}
		if err := c.deliverRevisions(ctx, events); err != nil {
			return err
		}
		// A later revision would free nothing, and Daymark 0.5.0 would then refuse to start at the position.
		if len(events) > 0 {
			acknowledge := &daymarkpb.WatchRequest_Acknowledge{Acknowledge: events[len(events)-1].Kv.ModRevision}
			// The next Recv reports why a Send has failed.
			_ = s.Send(&daymarkpb.WatchRequest{Request: acknowledge})
		}
		events = nil
	}
}

// watchesPositions reports whether the prefix includes positions, whose events are acknowledged but never handled.
func (c *consumer) watchesPositions() bool {
	return bytes.Equal(c.rangeEnd, []byte{0}) || strings.HasPrefix(positionsPrefix, string(c.key)) || isPosition(c.key)
}

// checkUnchanged fails if more than handled keys, other than positions, were last written in the revisions after+1 to through.
func (c *consumer) checkUnchanged(ctx context.Context, after, through, handled int64) error {
	changed, err := c.do(ctx, clientv3.OpGet(string(c.key), clientv3.WithRange(string(c.rangeEnd)),
		clientv3.WithKeysOnly(), clientv3.WithLimit(handled+pageKeysMax),
		clientv3.WithMinModRev(after+1), clientv3.WithMaxModRev(through)))
	if err != nil {
		return err
	}
	for _, pair := range changed.Get().Kvs {
		if !isPosition(pair.Key) {
			handled--
		}
	}
	if handled < 0 {
		return errOvertaken
	}
	return nil
}

// acknowledgePosition advances the bookmark to the last revision that is wholly handled, even if ctx has ended.
// Otherwise handled events would count as lag until the next start, which also makes up for a failure here.
func (c *consumer) acknowledgePosition(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), exitTimeout)
	defer cancel()
	if c.position.isListing() || c.readPosition(ctx) != nil || c.position.isListing() {
		return
	}
	revision := c.position.handled.revision
	if c.position.handled != endOf(revision) {
		revision--
	}
	_, _ = c.bookmarks.Advance(ctx, &daymarkpb.AdvanceRequest{Name: c.name, Id: c.bookmarkID, Revision: revision})
}

// openStream returns a stream that lasts as long as ctx, if the member responds before attempt ends.
func (c *consumer) openStream(ctx, attempt context.Context, startRevision int64) (stream, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(attempt, cancel)()
	watch, err := c.bookmarks.Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err == nil {
		start := &daymarkpb.WatchStart{
			Name: c.name, Id: c.bookmarkID, StartRevision: startRevision,
			Fragment: true, ProgressIntervalMs: progressInterval.Milliseconds(),
		}
		_ = watch.Send(&daymarkpb.WatchRequest{Request: &daymarkpb.WatchRequest_Start{Start: start}})
		_, err = watch.Recv()
	}
	if err != nil {
		cancel()
	}
	return stream{watch, cancel}, err
}

// receive waits for the next response, and ends a stream that stays silent.
func (c *consumer) receive(s stream) (*etcdserverpb.WatchResponse, error) {
	silence := time.AfterFunc(c.silenceMax, s.cancel)
	response, err := s.Recv()
	if !silence.Stop() {
		c.silenceMax = min(2*c.silenceMax, timeoutMax)
		return nil, status.Error(codes.Unavailable, "the member is silent")
	}
	if err == nil && len(response.Events) == 0 {
		c.silenceMax = timeoutMin
	}
	return response, err
}

// streamError makes an error transient if the next attempt either recovers from it or explains it better. That attempt
// renews an expired token, and finds out why a bookmark is gone.
func streamError(err error) error {
	if errors.Is(err, io.EOF) || isTokenRefused(err) || code(err) == codes.NotFound || code(err) == codes.OutOfRange {
		return status.Errorf(codes.Unavailable, "the watch has ended: %v", err)
	}
	return err
}
