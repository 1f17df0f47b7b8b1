package bookmarks

import (
	"context"
	"errors"
	"io"
	"math"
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

// stream is one watch of the bookmark.
type stream struct {
	daymarkpb.Bookmarks_WatchClient
	cancel context.CancelFunc
}

// watch delivers and acknowledges the events of one stream, until something fails.
func (c *consumer) watch(ctx context.Context) error {
	s, err := call(ctx, c, func(attempt context.Context) (stream, error) { return c.openStream(ctx, attempt) })
	if err != nil {
		return streamError(err)
	}
	defer s.cancel()
	// A position that was read before the stream opened may belong to a history that has been replaced since.
	if err := c.readPosition(ctx); err != nil {
		return err
	}
	if c.position.isListing() {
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
		// Acknowledging a progress response would cost a write, and free nothing.
		if len(events) > 0 {
			acknowledge := &daymarkpb.WatchRequest_Acknowledge{Acknowledge: response.Header.Revision}
			// The next Recv reports why a Send has failed.
			_ = s.Send(&daymarkpb.WatchRequest{Request: acknowledge})
		}
		events = nil
	}
}

// openStream returns a stream that lasts as long as ctx, if the member responds before attempt ends.
func (c *consumer) openStream(ctx, attempt context.Context) (stream, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer context.AfterFunc(attempt, cancel)()
	watch, err := c.bookmarks.Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err == nil {
		start := &daymarkpb.WatchStart{
			Name: c.name, Id: c.bookmarkID, Fragment: true, ProgressIntervalMs: progressInterval.Milliseconds(),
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
