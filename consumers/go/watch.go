package bookmarks

import (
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
// The bookmark was at the revision acknowledged, and held all events after the position.
func (c *consumer) watch(ctx context.Context, acknowledged int64) error {
	handled := c.position.handled
	// The member refuses this start if more events have been acknowledged since.
	s, err := call(ctx, c, func(attempt context.Context) (stream, error) {
		return c.openStream(ctx, attempt, c.position.bookmarkID, acknowledged+1)
	})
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
		// A later revision would free nothing.
		if len(events) > 0 {
			acknowledge := &daymarkpb.WatchRequest_Acknowledge{Acknowledge: events[len(events)-1].Kv.ModRevision}
			// The next Recv reports why a Send has failed.
			_ = s.Send(&daymarkpb.WatchRequest{Request: acknowledge})
		}
		events = nil
	}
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
	_, _ = c.bookmarks.Advance(ctx, &daymarkpb.AdvanceRequest{Name: c.name, Id: c.position.bookmarkID, Revision: revision})
}

// openStream returns a stream that lasts as long as ctx, if the member responds before attempt ends.
func (c *consumer) openStream(ctx, attempt context.Context, id, startRevision int64) (stream, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(attempt, cancel)()
	watch, err := c.bookmarks.Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err == nil {
		start := &daymarkpb.WatchStart{
			Name: c.name, Id: id, StartRevision: startRevision,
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

// isAhead reports whether the member has refused a watch because it would skip an event.
func isAhead(err error) bool {
	return code(err) == codes.OutOfRange && strings.Contains(err.Error(), "has advanced beyond")
}
