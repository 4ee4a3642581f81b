// Package wait has waits that end early with their context.
package wait

import (
	"context"
	"fmt"
	"time"
)

// Until repeats an attempt at an interval until it succeeds. After the timeout, it returns the last error.
func Until(ctx context.Context, what string, timeout, interval time.Duration, attempt func() error) error {
	for end := time.Now().Add(timeout); ; {
		err := attempt()
		if err == nil {
			return nil
		}
		if time.Now().After(end) {
			return fmt.Errorf("timed out waiting until %s: %w", what, err)
		}
		if err := Sleep(ctx, interval); err != nil {
			return err
		}
	}
}

// Sleep returns an error only if the context ends first.
func Sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(duration):
		return nil
	}
}
