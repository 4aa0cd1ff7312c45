import java.io.IOException;
import java.time.Duration;
import java.util.List;
import okhttp3.*;
import okio.BufferedSink;

class OkClient extends Client {
    public static void main(String[] arguments) throws Exception {
        var builder = new OkHttpClient.Builder();
        builder.sslSocketFactory(tls().getSocketFactory(), trust());
        builder.readTimeout(Duration.ZERO).writeTimeout(Duration.ZERO);
        if (!HTTP2) builder.protocols(List.of(Protocol.HTTP_1_1));
        var client = builder.build();
        serve((action, url, file, rate) -> {
            var request = new Request.Builder().url(url);
            var body = RequestBody.create(null, file);
            if (!action.equals("get")) request.post(action.equals("chunked") ? stream(body) : body);
            if (action.equals("expect")) request.header("Expect", "100-continue");
            var response = client.newCall(request.build()).execute();
            var digest = digest(response.body().byteStream(), rate);
            return new Reply(response.protocol(), response.code(), digest);
        });
    }

    static RequestBody stream(RequestBody body) {
        return new RequestBody() {
            public MediaType contentType() {
                return null;
            }

            public void writeTo(BufferedSink sink) throws IOException {
                body.writeTo(sink);
            }
        };
    }
}
