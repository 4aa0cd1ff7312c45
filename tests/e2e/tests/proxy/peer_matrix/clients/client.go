package main

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

var client = http.Client{Transport: &http.Transport{
	TLSClientConfig:       &tls.Config{},
	ForceAttemptHTTP2:     os.Getenv("VERSION") == "2",
	ExpectContinueTimeout: time.Hour,
}}

func main() {
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var id, action, url, file string
		var rate int64
		fmt.Sscan(lines.Text(), &id, &action, &url, &file, &rate)
		go func() { fmt.Println(id, exchange(action, url, file, rate)) }()
	}
}

func exchange(action, url, file string, rate int64) string {
	request, _ := http.NewRequest("GET", url, nil)
	if action != "get" {
		body, _ := os.ReadFile(file)
		request, _ = http.NewRequest("POST", url, bytes.NewReader(body))
	}
	switch action {
	case "chunked":
		request.ContentLength = -1
	case "expect":
		request.Header.Set("Expect", "100-continue")
	}
	response, err := client.Do(request)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	digest := sha256.New()
	buffer := make([]byte, 32768)
	total := 0
	for err == nil {
		var length int
		length, err = response.Body.Read(buffer)
		digest.Write(buffer[:length])
		total += length
		if rate > 0 {
			time.Sleep(time.Duration(length) * time.Second / time.Duration(rate))
		}
	}
	if err != io.EOF {
		return fmt.Sprintf("%v after %d bytes", err, total)
	}
	version := strings.TrimSuffix(strings.TrimPrefix(response.Proto, "HTTP/"), ".0")
	return fmt.Sprintf("%s %d %x", version, response.StatusCode, digest.Sum(nil))
}
