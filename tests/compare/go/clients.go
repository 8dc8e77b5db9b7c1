package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/redis/go-redis/v9"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const dialTimeout = 2 * time.Second

type etcdClient struct{ *clientv3.Client }

func newEtcd(address string) *clientv3.Client {
	connected, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	check(err)
	return connected
}

func dialEtcd(address string) (client, error) {
	connected := newEtcd(address)
	limited, cancel := context.WithTimeout(background, dialTimeout)
	defer cancel()
	status, err := connected.Status(limited, address)
	if err != nil || status.Leader != status.Header.MemberId {
		return nil, errors.Join(errFollower, err, connected.Close())
	}
	return etcdClient{connected}, nil
}

func (c etcdClient) write(key string) error {
	_, err := c.Put(background, key, value)
	return err
}

func (c etcdClient) read(key string) error {
	found, err := c.Get(background, key)
	if err == nil && len(found.Kvs) == 0 {
		return fmt.Errorf("%s is missing", key)
	}
	return err
}

// writeAndAwaitEvent returns a call that writes at the leader, and ends when a watcher at the follower has the event.
func writeAndAwaitEvent(leader client, follower string) func(int, string) error {
	events := newEtcd(follower).Watch(background, "watched", clientv3.WithCreatedNotify())
	<-events
	return func(int, string) error {
		if err := leader.write("watched"); err != nil {
			return err
		}
		if response := <-events; len(response.Events) == 0 {
			return errors.Join(errors.New("the watch has ended"), response.Err())
		}
		return nil
	}
}

type zooKeeperClient struct{ *zk.Conn }

func dialZooKeeper(address string) (client, error) {
	probe, err := net.DialTimeout("tcp", address, dialTimeout)
	if err != nil {
		return nil, err
	}
	defer probe.Close()
	err = probe.SetDeadline(time.Now().Add(dialTimeout))
	fmt.Fprint(probe, "srvr")
	if status, _ := io.ReadAll(probe); !strings.Contains(string(status), "Mode: leader") {
		return nil, errors.Join(errFollower, err)
	}
	connected, _, err := zk.Connect([]string{address}, 10*time.Second, zk.WithLogger(log.New(io.Discard, "", 0)))
	return zooKeeperClient{connected}, err
}

func (c zooKeeperClient) write(key string) error {
	_, err := c.Set("/"+key, []byte(value), -1)
	if errors.Is(err, zk.ErrNoNode) {
		_, err = c.Create("/"+key, []byte(value), 0, zk.WorldACL(zk.PermAll))
	}
	return err
}

func (c zooKeeperClient) read(key string) error {
	_, err := c.Sync("/" + key)
	if err == nil {
		_, _, err = c.Get("/" + key)
	}
	return err
}

type natsClient struct{ bucket jetstream.KeyValue }

func dialNats(address string) (client, error) {
	connection, err := nats.Connect(address, nats.NoReconnect())
	if err != nil {
		return nil, err
	}
	bucket, err := openBucket(connection)
	if err != nil {
		connection.Close()
	}
	return natsClient{bucket}, err
}

// openBucket opens a bucket whose reads go to the leader. By default, any replica would answer them.
func openBucket(connection *nats.Conn) (jetstream.KeyValue, error) {
	streams, err := jetstream.New(connection, jetstream.WithDefaultTimeout(dialTimeout))
	check(err)
	stream, err := streams.Stream(background, "KV_keys")
	if errors.Is(err, jetstream.ErrStreamNotFound) {
		_, err = streams.CreateKeyValue(background, jetstream.KeyValueConfig{Bucket: "keys", Replicas: 3})
		return nil, errors.Join(errFollower, err)
	} else if err != nil {
		return nil, err
	}
	if config := stream.CachedInfo().Config; config.AllowDirect {
		config.AllowDirect = false
		_, err = streams.UpdateStream(background, config)
	}
	if err != nil || stream.CachedInfo().Cluster.Leader != connection.ConnectedServerName() {
		return nil, errors.Join(errFollower, err)
	}
	return streams.KeyValue(background, "keys")
}

func (c natsClient) write(key string) error {
	_, err := c.bucket.PutString(background, key, value)
	return err
}

func (c natsClient) read(key string) error {
	_, err := c.bucket.Get(background, key)
	return err
}

type consulClient struct {
	http.Client
	url string
}

func dialConsul(address string) (client, error) {
	connected := &consulClient{http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64}}, "http://" + address + "/v1/"}
	if self, err := connected.call(http.MethodGet, "agent/self", ""); !strings.Contains(self, `"leader":"true"`) {
		return nil, errors.Join(errFollower, err)
	}
	return connected, nil
}

func (c *consulClient) call(method, path, body string) (string, error) {
	request, err := http.NewRequest(method, c.url+path, strings.NewReader(body))
	check(err)
	response, err := c.Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s", response.Status, answer)
	}
	return string(answer), err
}

func (c *consulClient) write(key string) error {
	_, err := c.call(http.MethodPut, "kv/"+key, value)
	return err
}

func (c *consulClient) read(key string) error {
	_, err := c.call(http.MethodGet, "kv/"+key+"?consistent&raw", "")
	return err
}

type redisClient struct{ *redis.Client }

func dialRedis(address string) (client, error) {
	connected := redis.NewClient(&redis.Options{Addr: address, PoolSize: 64})
	return redisClient{connected}, connected.Ping(background).Err()
}

func (c redisClient) write(key string) error { return c.Set(background, key, value, 0).Err() }

func (c redisClient) read(key string) error { return c.Get(background, key).Err() }
