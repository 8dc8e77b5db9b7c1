package main

import (
	"context"
	"log"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"mokv/compat/api"
)

const callTimeout = 10 * time.Second

// missing is the placeholder value for a key that does not exist.
const missing = "(no value)"

// call records the timing and result of a completed RPC.
type call struct {
	method       string
	began, ended time.Time
	err          error
}

// caller sends requests sequentially and verifies the values that it reads.
type caller struct {
	kv   api.KVClient
	done chan<- call
}

// playRound sets and deletes a key, reading it back after each write. Each round must use a unique key.
func (c caller) playRound(key string) {
	value := "value of " + key
	// If the write fails, accept both outcomes, because a failed write may still have been applied.
	expected := []string{value}
	if err := c.set(key, value); err != nil {
		expected = append(expected, missing)
	}
	c.check(key, expected)

	expected = []string{missing}
	if err := c.delete(key); err != nil {
		expected = append(expected, value)
	}
	c.check(key, expected)
}

func (c caller) set(key, value string) error {
	return c.call("Set", func(ctx context.Context) error {
		_, err := c.kv.Set(ctx, &api.SetRequest{Key: key, Value: []byte(value)})
		return err
	})
}

func (c caller) delete(key string) error {
	return c.call("Delete", func(ctx context.Context) error {
		_, err := c.kv.Delete(ctx, &api.DeleteRequest{Key: key})
		return err
	})
}

func (c caller) check(key string, expected []string) {
	var value string
	err := c.call("Get", func(ctx context.Context) error {
		answer, err := c.kv.Get(ctx, &api.GetRequest{Key: key})
		if status.Code(err) == codes.NotFound {
			value = missing
			return nil
		}
		value = string(answer.GetValue())
		return err
	})
	if err == nil && !slices.Contains(expected, value) {
		log.Fatalf("Get %s: %q, and not one of %q", key, value, expected)
	}
}

func (c caller) call(method string, send func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	began := time.Now()
	err := send(ctx)
	c.done <- call{method, began, time.Now(), err}
	return err
}
