//! Implements tonic's service traits by delegating to the methods of `Api`.

use futures_util::future::BoxFuture;

/// The future that a method of a service returns.
pub(crate) type ResponseFuture<'a, T> = BoxFuture<'a, Result<tonic::Response<T>, tonic::Status>>;

/// Implements a gRPC service for `Api`. Each line in the braces has the form `rpc: Request =>
/// Response = handler;`, where `handler` is a method of `Api`. The square brackets list the
/// service's associated stream types, each with the type of its items.
///
/// The methods have the signature that `async_trait` generates, but each creates its boxed future
/// in an inner function, to save compile time. Under the lifetime bounds of that signature, rustc
/// does not cache the results of trait checks. So if the method itself contained the future, rustc
/// would check again for every `await` that the coordinator's whole state is `Send`.
macro_rules! serve {
    ($service:ident [$($stream:ident = $item:ty),*] {
        $($rpc:ident: $request:ty => $response:ty = $handler:ident;)+
    }) => {
        $(type $stream = $crate::sessions::ResponseStream<$item>;)*

        impl $service for $crate::api::Api {
            $(type $stream = $stream;)*

            $(
                fn $rpc<'api, 'call>(
                    &'api self,
                    request: tonic::Request<$request>,
                ) -> $crate::api::shared::serve::ResponseFuture<'call, $response>
                where
                    'api: 'call,
                    Self: 'call,
                {
                    fn call(
                        api: &$crate::api::Api,
                        request: tonic::Request<$request>,
                    ) -> $crate::api::shared::serve::ResponseFuture<'_, $response> {
                        Box::pin(async move {
                            let caller = $crate::api::auth::ApiCaller::from_request(&request);
                            let response = api.$handler(&caller, request.into_inner()).await?;
                            Ok(tonic::Response::new(response))
                        })
                    }
                    call(self, request)
                }
            )+
        }
    };
}
pub(crate) use serve;
