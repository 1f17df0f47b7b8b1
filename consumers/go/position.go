package bookmarks

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// No consumer receives the changes of these keys, or it would never catch up with its own commits.
const positionsPrefix = ".feed/"

// position is how far a consumer has come. docs/formats/checkpoint.md describes its encoding.
type position struct {
	bookmarkID int64
	// Zero until the list is complete.
	handled eventID
	// Where an incomplete list continues, and the revision of that list. Daymark 0.6.0 has not stored the latter.
	nextKey      []byte
	listRevision int64
}

// storedPosition is the position key as it was read. It is zero if the key does not exist.
type storedPosition struct {
	position
	createRevision int64
	modRevision    int64
}

func (p storedPosition) exists() bool {
	return p.createRevision != 0
}

// eventID is the revision of an event, and its number among the consumer's events of that revision, counted from 1.
type eventID struct {
	revision int64
	number   uint64
}

func endOf(revision int64) eventID {
	return eventID{revision, math.MaxUint64}
}

// next returns the ID of the following event, which has this revision.
func (id eventID) next(revision int64) eventID {
	if revision == id.revision {
		return eventID{revision, id.number + 1}
	}
	return eventID{revision, 1}
}

func (id eventID) isAfter(other eventID) bool {
	return id.revision > other.revision || id.revision == other.revision && id.number > other.number
}

func isPosition(key []byte) bool {
	return bytes.HasPrefix(key, []byte(positionsPrefix))
}

func (p position) isListing() bool {
	return p.handled == eventID{}
}

func (p position) encode() string {
	if p.nextKey != nil {
		return fmt.Sprintf("[%d,[0,0],%q,%d]", p.bookmarkID, base64.StdEncoding.EncodeToString(p.nextKey), p.listRevision)
	}
	return fmt.Sprintf("[%d,[%d,%d]]", p.bookmarkID, p.handled.revision, p.handled.number)
}

// readPosition reads the stored position, which must continue the one that was read before.
func (c *consumer) readPosition(ctx context.Context) error {
	stored, err := c.findPosition(ctx, 0)
	switch {
	case err != nil:
		return err
	case !stored.exists() || c.position.exists() && stored.createRevision != c.position.createRevision:
		return fmt.Errorf("%w: its position %q was deleted, or another replica has recovered", ErrLost, c.positionKey)
	case stored.bookmarkID == invalidID:
		return errRolledBack
	case c.position.exists() && stored.bookmarkID != c.position.bookmarkID:
		return errReplaced
	}
	c.position = stored
	return nil
}

// findPosition reads the position key at a revision, or at the current one for 0.
func (c *consumer) findPosition(ctx context.Context, revision int64) (stored storedPosition, err error) {
	response, err := c.do(ctx, clientv3.OpGet(c.positionKey, clientv3.WithRev(revision)))
	if err != nil {
		return stored, fmt.Errorf("reading %q: %w", c.positionKey, err)
	}
	for _, pair := range response.Get().Kvs {
		handled := []any{&stored.handled.revision, &stored.handled.number}
		fields := []any{&stored.bookmarkID, &handled, &stored.nextKey, &stored.listRevision}
		if err := json.Unmarshal(pair.Value, &fields); err != nil || len(fields) < 2 || len(handled) != 2 {
			return stored, fmt.Errorf("the value of %q is not a position", c.positionKey)
		}
		stored.createRevision = pair.CreateRevision
		stored.modRevision = pair.ModRevision
	}
	return stored, nil
}

// ifUnchanged executes ops unless the position has changed since it was stored, and reports whether it has done so.
func (c *consumer) ifUnchanged(ctx context.Context, stored storedPosition, ops ...clientv3.Op) (bool, error) {
	guard := clientv3.Compare(clientv3.ModRevision(c.positionKey), "=", stored.modRevision)
	response, err := c.do(ctx, clientv3.OpTxn([]clientv3.Cmp{guard}, ops, nil))
	return err == nil && response.Txn().Succeeded, err
}
