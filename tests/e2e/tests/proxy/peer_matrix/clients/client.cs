// The defaults of these properties would download packages.
#:property PublishAot=false
#:property UseAppHost=false
#:property NuGetAudit=false

using System.Security.Cryptography;

var client = new HttpClient();
var version = Environment.GetEnvironmentVariable("VERSION") == "2" ? "2.0" : "1.1";
Console.WriteLine("ready");
while (Console.ReadLine()?.Split(' ') is [var id, var action, var url, var file, var rate])
{
    _ = Exchange(action, url, file, int.Parse(rate)).ContinueWith(task =>
        Console.WriteLine($"{id} {task.Exception?.GetBaseException().Message ?? task.Result}"));
}

async Task<string> Exchange(string action, string url, string file, int rate)
{
    var request = new HttpRequestMessage(HttpMethod.Get, url) { Version = new Version(version) };
    if (action != "get")
    {
        request.Method = HttpMethod.Post;
        request.Content = new ByteArrayContent(File.ReadAllBytes(file));
        request.Headers.ExpectContinue = action == "expect";
        if (action == "chunked") request.Content.Headers.ContentLength = null;
    }
    using var response = await client.SendAsync(request, HttpCompletionOption.ResponseHeadersRead);
    var body = await response.Content.ReadAsStreamAsync();
    var digest = IncrementalHash.CreateHash(HashAlgorithmName.SHA256);
    var buffer = new byte[16384];
    while (await body.ReadAsync(buffer) is > 0 and var length)
    {
        digest.AppendData(buffer, 0, length);
        if (rate > 0) await Task.Delay(1000 * length / rate);
    }
    var hex = Convert.ToHexStringLower(digest.GetCurrentHash());
    return $"{response.Version.ToString().Replace(".0", "")} {(int)response.StatusCode} {hex}";
}
