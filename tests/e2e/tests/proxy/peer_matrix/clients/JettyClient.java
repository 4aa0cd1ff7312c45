import java.io.*;
import java.nio.file.Files;
import java.util.concurrent.TimeUnit;
import org.eclipse.jetty.client.HttpClient;
import org.eclipse.jetty.client.http.HttpClientTransportOverHTTP;
import org.eclipse.jetty.client.util.*;
import org.eclipse.jetty.http2.client.HTTP2Client;
import org.eclipse.jetty.http2.client.http.HttpClientTransportOverHTTP2;
import org.eclipse.jetty.util.ssl.SslContextFactory;

class JettyClient extends Client {
    public static void main(String[] arguments) throws Exception {
        var tls = new SslContextFactory.Client();
        tls.setSslContext(tls());
        var transport = HTTP2
            ? new HttpClientTransportOverHTTP2(new HTTP2Client())
            : new HttpClientTransportOverHTTP();
        var client = new HttpClient(transport, tls);
        client.start();
        serve((action, url, file, rate) -> {
            var request = client.newRequest(url);
            if (!action.equals("get")) {
                request.method("POST").content(action.equals("chunked")
                    ? new InputStreamContentProvider(new FileInputStream(file))
                    : new BytesContentProvider(Files.readAllBytes(file.toPath())));
            }
            if (action.equals("expect")) request.header("Expect", "100-continue");
            // After GOAWAY, Jetty may discard the unread end of an InputStream, also with Caddy.
            if (rate == 0) {
                var buffered = new FutureResponseListener(request, Integer.MAX_VALUE);
                request.send(buffered);
                var response = buffered.get();
                var digest = digest(new ByteArrayInputStream(response.getContent()), 0);
                return new Reply(response.getVersion(), response.getStatus(), digest);
            }
            var listener = new InputStreamResponseListener();
            request.send(listener);
            var head = listener.get(1, TimeUnit.HOURS);
            var digest = digest(listener.getInputStream(), rate);
            return new Reply(head.getVersion(), head.getStatus(), digest);
        });
    }
}
