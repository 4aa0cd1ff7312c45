import java.io.*;
import java.util.concurrent.*;
import javax.net.ssl.SSLContext;
import org.apache.hc.client5.http.impl.async.HttpAsyncClients;
import org.apache.hc.client5.http.impl.classic.HttpClients;
import org.apache.hc.client5.http.impl.io.PoolingHttpClientConnectionManagerBuilder;
import org.apache.hc.core5.http.*;
import org.apache.hc.core5.http.io.entity.InputStreamEntity;
import org.apache.hc.core5.http.io.support.ClassicRequestBuilder;
import org.apache.hc.core5.http.nio.entity.FileEntityProducer;
import org.apache.hc.core5.http.nio.support.*;
import org.apache.hc.core5.http.nio.support.classic.AbstractClassicEntityConsumer;

/** The classic client for HTTP/1.1, and the multiplexing one for HTTP/2. */
class ApacheClient extends Client {
    public static void main(String[] arguments) throws Exception {
        SSLContext.setDefault(tls());
        serve(HTTP2 ? multiplexing() : classic());
    }

    static Sender classic() {
        var pool = PoolingHttpClientConnectionManagerBuilder.create().useSystemProperties().build();
        var client = HttpClients.custom().setConnectionManager(pool).build();
        return (action, url, file, rate) -> {
            var request = ClassicRequestBuilder.create(action.equals("get") ? "GET" : "POST");
            if (!action.equals("get")) {
                var length = action.equals("chunked") ? -1 : file.length();
                request.setEntity(new InputStreamEntity(new FileInputStream(file), length, null));
            }
            if (action.equals("expect")) request.addHeader("Expect", "100-continue");
            return client.execute(request.setUri(url).build(), response -> {
                var digest = digest(response.getEntity().getContent(), rate);
                return new Reply(response.getVersion(), response.getCode(), digest);
            });
        };
    }

    static Sender multiplexing() {
        var client = HttpAsyncClients.customHttp2().useSystemProperties().build();
        client.start();
        var threads = Executors.newCachedThreadPool();
        return (action, url, file, rate) -> {
            var request = AsyncRequestBuilder.create(action.equals("get") ? "GET" : "POST");
            if (!action.equals("get")) {
                request.setEntity(new FileEntityProducer(file, null, action.equals("chunked")));
            }
            if (action.equals("expect")) request.addHeader("Expect", "100-continue");
            var reader = new AbstractClassicEntityConsumer<String>(65536, threads) {
                protected String consumeData(ContentType type, InputStream body) {
                    return digest(body, rate);
                }
            };
            var consumer = new BasicResponseConsumer<>(reader);
            var response = client.execute(request.setUri(url).build(), consumer, null).get();
            var head = response.getHead();
            return new Reply(head.getVersion(), head.getCode(), response.getBody());
        };
    }
}
