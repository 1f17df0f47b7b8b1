package bookmarks

import (
	"context"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// ErrConflict means that the stored position is not the expected one. Usually the batch is committed already, by a
// second instance or by an attempt whose response was lost. A handler should return this error.
var ErrConflict = errors.New("the stored position is not the expected one")

// A Batch is what one call of a [Handler] processes. It must be committed during that call, if at all.
type Batch struct {
	// Between 1 and 32 events, in order. Their keys differ, because a transaction may write a key only once.
	Events []*clientv3.Event
	// Whether the events are puts that stand for the keys that existed when the consumer was created.
	Listed bool

	consumer *consumer
	guard    clientv3.Cmp
	done     clientv3.Op
	// Whether the handler has taken over the commit.
	isTaken     bool
	committedAt int64
}

func (c *consumer) newBatch(events []*clientv3.Event, end position) *Batch {
	return &Batch{
		Events:   events,
		Listed:   c.position.isListing(),
		consumer: c,
		guard:    clientv3.Compare(clientv3.ModRevision(c.positionKey), "=", c.position.modRevision),
		done:     clientv3.OpPut(c.positionKey, end.encode()),
	}
}

// Checkpoint returns the comparison and the write that mark the batch as handled, for a transaction of the handler's
// own. Unless that transaction succeeds, the events are delivered again. It must not go through a namespace.
func (b *Batch) Checkpoint() (clientv3.Cmp, clientv3.Op) {
	b.isTaken = true
	return b.guard, b.done
}

// Commit executes ops and marks the batch as handled, in one transaction. It waits out outages and a full quota.
func (b *Batch) Commit(ctx context.Context, ops ...clientv3.Op) error {
	// As a conflict, this mistake would silently drop the second call's writes.
	if b.committedAt != 0 {
		return errors.New("a batch can be committed only once; pass all its writes to one Commit")
	}
	guard, done := b.Checkpoint()
	response, err := b.consumer.do(ctx, clientv3.OpTxn([]clientv3.Cmp{guard}, append([]clientv3.Op{done}, ops...), nil))
	if err != nil {
		return fmt.Errorf("committing %q and %d other operations: %w", b.consumer.positionKey, len(ops), err)
	}
	if !response.Txn().Succeeded {
		return ErrConflict
	}
	b.committedAt = response.Txn().Header.Revision
	return nil
}
