# Goes on after the recipe: compares the objects with the files in the folder `plain`.

same = Dir.children("plain").count do |name|
  s3.get_object(bucket: "orders", key: name).body.read.b == File.binread("plain/#{name}")
end
puts "#{same} are the same"
