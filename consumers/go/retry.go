package bookmarks

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// A timeout doubles each time it expires, so that a hung member is left soon and a slow link still works.
	timeoutMin = 5 * time.Second
	timeoutMax = 5 * time.Minute
	retryPause = 250 * time.Millisecond
	// A full quota lasts until an operator acts.
	quotaPause = time.Second
)

// call repeats send, which must be safe to execute twice, until it succeeds or fails permanently. Each request is
// retried by itself because clientv3 uses the members in turn: a sequence of requests would always meet a hung one.
func call[T any](ctx context.Context, c *consumer, send func(context.Context) (T, error)) (T, error) {
	for timeout := timeoutMin; ; {
		attempt, cancel := context.WithTimeout(clientv3.WithRequireLeader(ctx), timeout)
		response, err := send(attempt)
		isLate := attempt.Err() != nil || code(err) == codes.DeadlineExceeded
		cancel()
		if err == nil || !isLate && !isTransient(err) {
			return response, err
		}
		if isLate {
			timeout = min(2*timeout, timeoutMax)
		}
		if err := c.pause(ctx, err); err != nil {
			return response, err
		}
	}
}

func (c *consumer) do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	return call(ctx, c, func(ctx context.Context) (clientv3.OpResponse, error) { return c.kv.Do(ctx, op) })
}

// pause logs cause and waits before another attempt. It fails if there must be none.
func (c *consumer) pause(ctx context.Context, cause error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	c.client.GetLogger().Sugar().Warnw("retrying", "consumer", c.name, "error", cause)
	delay := retryPause
	if is(cause, rpctypes.ErrNoSpace) {
		delay = quotaPause
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-c.client.Ctx().Done():
		return fmt.Errorf("the client is closed: %w", c.client.Ctx().Err())
	case <-time.After(delay + rand.N(delay)):
		return nil
	}
}

// code returns the gRPC code of err, also after clientv3 has converted it.
func code(err error) codes.Code {
	if converted, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return converted.Code()
	}
	return status.Code(err)
}

// is compares err with one of etcd's errors, whether or not clientv3 has converted it.
func is(err, known error) bool {
	return errors.Is(err, known) || errors.Is(rpctypes.Error(err), known)
}

func isTransient(err error) bool {
	// This is how clientv3 reports an outage to a handler that sets a timeout.
	if errors.Is(err, context.DeadlineExceeded) {
		return true
	}
	switch code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Internal:
		return true
	}
	return is(err, rpctypes.ErrNoSpace) || is(err, rpctypes.ErrTooManyRequests) ||
		is(err, rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner))
}

func isTokenRefused(err error) bool {
	return is(err, rpctypes.ErrInvalidAuthToken) || is(err, rpctypes.ErrAuthOldRevision) || is(err, rpctypes.ErrUserEmpty)
}

// isTooLarge reports whether the member or gRPC has refused a request for its size.
func isTooLarge(err error) bool {
	return is(err, rpctypes.ErrRequestTooLarge) || is(err, rpctypes.ErrTooManyOps) ||
		code(err) == codes.ResourceExhausted && strings.Contains(err.Error(), "larger than max")
}
