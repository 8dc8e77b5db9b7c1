// Tests mökv with etcd's official Go client. Covers the sessions, locks and elections of the concurrency package,
// watch progress requests, and the calls that Kubernetes makes.
//
// usage: client ENDPOINTS
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/kubernetes"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	log.SetFlags(log.Lshortfile)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), DialTimeout: 5 * time.Second}
	client, err := clientv3.New(config)
	check(err)
	defer client.Close()
	check(client.Sync(ctx))
	locks(ctx, client)
	elections(ctx, client)
	watches(ctx, client)
	kube(ctx, config)
	fmt.Println("Go's clientv3: sessions, locks, elections, watches and the calls of Kubernetes")
}

func session(client *clientv3.Client) *concurrency.Session {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	check(err)
	return session
}

func locks(ctx context.Context, client *clientv3.Client) {
	first, second := session(client), session(client)
	held := concurrency.NewMutex(first, "go/lock")
	check(held.Lock(ctx))
	other := concurrency.NewMutex(second, "go/lock")
	if err := other.TryLock(ctx); err != concurrency.ErrLocked {
		log.Fatalf("two hold the lock: %v", err)
	}
	taken := make(chan error)
	go func() { taken <- other.Lock(ctx) }()
	// Closing the first session must release its lock, so that the waiting client acquires it.
	check(first.Close())
	check(<-taken)
	check(other.Unlock(ctx))
	check(second.Close())

	_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
		stm.Put("go/count", stm.Get("go/count")+"x")
		return nil
	})
	check(err)
}

func elections(ctx context.Context, client *clientv3.Client) {
	first, second := session(client), session(client)
	leader := concurrency.NewElection(first, "go/boss")
	check(leader.Campaign(ctx, "one"))
	observed := concurrency.NewElection(second, "go/boss").Observe(ctx)
	if value := string((<-observed).Kvs[0].Value); value != "one" {
		log.Fatalf("%q leads", value)
	}
	check(leader.Proclaim(ctx, "uno"))
	if value := string((<-observed).Kvs[0].Value); value != "uno" {
		log.Fatalf("%q leads", value)
	}
	check(leader.Resign(ctx))
	check(first.Close())
	check(second.Close())
}

func watches(ctx context.Context, client *clientv3.Client) {
	written, err := client.Put(ctx, "go/watched", "1")
	check(err)
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	// Start the watch at the revision of the write, so that the write is delivered as the first event.
	watch := client.Watch(ctx, "go/watched", clientv3.WithRev(written.Header.Revision), clientv3.WithPrevKV())
	first := <-watch
	check(first.Err())
	if event := first.Events[0]; !event.IsCreate() || string(event.Kv.Value) != "1" {
		log.Fatalf("another event: %v", event)
	}
	for range 100 {
		check(client.RequestProgress(ctx))
		select {
		case answer := <-watch:
			check(answer.Err())
			if !answer.IsProgressNotify() || answer.Header.Revision < written.Header.Revision {
				log.Fatalf("no progress: %v", answer)
			}
			return
		case <-time.After(100 * time.Millisecond):
		}
	}
	log.Fatal("no answer to a question for progress")
}

func kube(ctx context.Context, config clientv3.Config) {
	client, err := kubernetes.New(config)
	check(err)
	defer client.Close()
	for n := range 25 {
		put, err := client.Kubernetes.OptimisticPut(ctx, fmt.Sprintf("/registry/%02d", n), []byte("v"), 0, kubernetes.PutOptions{})
		check(err)
		if !put.Succeeded {
			log.Fatalf("%d was there before", n)
		}
	}
	again, err := client.Kubernetes.OptimisticPut(ctx, "/registry/00", []byte("w"), 1, kubernetes.PutOptions{GetOnFailure: true})
	check(err)
	if again.Succeeded || string(again.KV.Value) != "v" {
		log.Fatalf("an old revision was taken for the newest: %v", again)
	}
	listed, next := 0, ""
	var revision int64
	for {
		page, err := client.Kubernetes.List(ctx, "/registry/", kubernetes.ListOptions{Limit: 10, Continue: next, Revision: revision})
		check(err)
		listed += len(page.Kvs)
		revision = page.Revision
		if int64(len(page.Kvs)) == page.Count || len(page.Kvs) == 0 {
			break
		}
		next = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	if listed != 25 {
		log.Fatalf("%d of 25 were listed", listed)
	}
	deleted, err := client.Kubernetes.OptimisticDelete(ctx, "/registry/00", again.KV.ModRevision, kubernetes.DeleteOptions{})
	check(err)
	if !deleted.Succeeded {
		log.Fatal("it was not deleted")
	}
	_, err = client.Delete(ctx, "/registry/", clientv3.WithPrefix())
	check(err)
}
